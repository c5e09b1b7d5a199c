"""Runs relay in a cluster of the "due" game server framework, as a gate (gateway) or a node (back-end server).

See docs/integrations/due.md.

integration, check  what this package adds to a node, and the checks of its settings
protocol            the client and cluster protocols
service             joins a cluster of due
gate, node          relay's two roles in it
peers, links        the other gates and nodes, and the TCP links to them
registry, locator   due's registry entries, and its record of users in Redis
importer            converts a gateway's ``etc.toml``
"""
