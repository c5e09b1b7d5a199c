"""The node's side of tunnels, which expose a client's local service on a public port or host name.

::

    external client ─▶ port or proxy ─▶ TunnelEndpoint ─▶ Tunnel ─▶ MeteredStream ─▶ ServerMuxSession ══▶ client

A client manages its tunnels through its authenticated session (``procedures``). The data uses a separate multiplexed
connection, the carrier (``mux_session``), and bypasses the message router. ``registry`` tracks open tunnels, ``quotas``
limits them, and ``http_ingress`` connects them to the reverse proxy.
"""
