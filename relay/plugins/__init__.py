"""The drop-in package for plugins. ``relay.node.plugins`` searches it for ``IRelayPlugin`` providers.

Other distributions can add plugins by following the ``twisted.plugin`` convention. They put their modules in a
``relay/plugins`` directory under any entry of ``sys.path``. That directory must not contain an ``__init__.py``.
"""
