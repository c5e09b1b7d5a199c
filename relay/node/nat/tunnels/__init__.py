"""Tunnels in a node: ``capability`` is there always, ``running`` joins ``relay.nat.tunnels`` to ports and the proxy
once the configuration has ``tunnels``. ``tcp`` and ``udp`` are the ports on which visitors come in."""
