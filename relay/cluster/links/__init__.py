"""Links: one sealed TCP connection between each two nodes.

transport           links to all other nodes, dialled, accepted and kept; what the groups send through
link, handshake     one connection, and how it begins: both nodes prove that they are of this cluster
frames              what nodes say to one another
link_log            what the log says of links, few lines however often they fail
"""
