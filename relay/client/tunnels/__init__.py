"""The client's end of tunnels, on asyncio.

::

    async with Tunnels(client) as tunnels:                      # relay.client.tunnels.tunnels
        tunnel = await tunnels.expose(Exposure(kind="http", target="3000", name="demo"))
        print(tunnel.url)
        await tunnel.wait_closed()

``options`` says what can be asked for, ``tunnels`` keeps it open at the node, ``carrier`` is the connection for the
bytes, ``service`` what stands behind a tunnel, ``local`` one connection to it, ``flows`` its datagrams.
``forward`` has the ports that are forwarded from client to client.
"""
