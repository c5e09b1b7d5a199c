"""The conformance suite, which checks that several processes behave like one server in every topology.

``steady`` and ``changes`` define each behaviour once. ``runner`` runs them on one ``Fleet`` per topology.
"""
