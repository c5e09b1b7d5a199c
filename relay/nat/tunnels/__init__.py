"""Tunnels at the node: a visitor's connection becomes a stream to the client that has the name.

::

    visitor ─▶ port, or the proxy ─▶ Name ─▶ Tunnel ─▶ Passage ─▶ Carrier ═══ one connection ═══▶ client ─▶ service
                                    chooses  a client's  counts,   all streams
                                    a tunnel share of it  slows    of a client

A client asks for all of it over its session (``procedures``), which says who it is; the bytes go over a connection of
their own, so they never meet the router. ``accounts`` has the quotas, ``registry`` what is open.
"""
