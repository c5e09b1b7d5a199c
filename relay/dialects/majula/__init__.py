"""Majula: relay as one node of its network. docs/majula.md.

names      topics, services and clients as relay's names
frames     the messages of a link, in fragments; the register
link       one connection to a neighbour
network    the node, which all links share; its parts are ``neighbours``, ``routes`` and ``offers``
member     another node as a client of the core
streams    the bytes of tunnels and files
own        the functions that every node has
client     a client of the WebSocket API; ``listening``: one of server-sent events; ``packages``: what they say
signaling  a node at the signaling server
entry      the ids of both
"""
