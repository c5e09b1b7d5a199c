"""Links: encrypted TCP connections between cluster nodes.

transport  dials, accepts and maintains the links to all other nodes
link       one connection: framing, encryption and send priorities
handshake  mutual authentication and key exchange
frames     the frames that carry Raft traffic
link_log   throttled log messages about links
"""
