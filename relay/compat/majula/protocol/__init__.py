"""The Majula protocols, which let relay act as a node of a Majula network. See docs/integrations/majula.md.

names              mapping of topics, services and clients to relay names
frames             messages between nodes, fragmentation and registration
link               one connection to a peer node
network            the local node, shared by all links
neighbours         link admission and cost measurement
routes             link-state routing
advertisements     announcements of local topics and functions
remote_node        the session that represents another node in the core
streams            reliable byte streams for tunnels and files
learner            the copy of a Raft group that linked nodes run
builtin_functions  the functions that every node provides
client, sse        clients of the WebSocket and server-sent events APIs
packages           the messages of those APIs
login              validation of client IDs
signaling          the signaling server for NAT traversal
address_echo       its UDP address discovery
signaling_client   the messages that a node sends to such a server
"""
