"""Majula's HTTP API and signaling server. See docs/integrations/majula.md.

Modules:
    routes: Selects the routes for a listener.
    auth: Authentication and response formats.
    api: The ``/majula`` endpoints.
    operations: The logic shared by those endpoints and by WebSocket messages.
    groups: Raft groups and elections.
    signaling: ``/ws``, ``/api/nodes`` and ``/api/health``.
"""
