"""The drop-in package for plugins. ``relay.node.plugins`` searches it for ``IRelayPlugin`` providers.

Following the ``twisted.plugin`` convention, other distributions add their modules to a ``relay/plugins`` directory on
``sys.path`` that has no ``__init__.py``.
"""
