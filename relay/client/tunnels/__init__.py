"""The client side of tunnels and port forwarding, for the asyncio client.

::

    async with Tunnels(client) as tunnels:                      # relay.client.tunnels.tunnels
        tunnel = await tunnels.expose(Exposure(kind="http", target="3000", name="demo"))
        print(tunnel.url)
        await tunnel.wait_closed()

- ``options``: describes the services to expose and the ports to forward.
- ``tunnels``: keeps tunnels open on the node.
- ``mux_session``: the multiplexed connection that carries their traffic.
- ``_framing``: passes that connection through the secure channel or a WebSocket.
- ``service``, ``local_connection``, ``udp_flows``: TCP and UDP traffic to the local service.
- ``forward``: port forwarding from client to client.
- ``forward_peer``: finds the other client of a forwarded port, and finds it again after a restart.
"""
