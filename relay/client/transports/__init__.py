"""Framing and adapters for each transport of the Python client.

adapter         connects an event loop's transport to the client's state machine
stream, secure  framing for TCP, TLS and Unix sockets, and for the secure channel
websocket       framing for WebSocket, and the choice of framing for an address
datagram        the interface of the datagram transports, and the choice among them
udp, kcp, quic  the datagram transports
proxied         opens a socket through an HTTP proxy
tcp_sockets     connects a socket to the first address of a host that answers
unix_packet     an asyncio transport for ``unixpacket:`` addresses
"""
