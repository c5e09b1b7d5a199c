"""The socket, demultiplexer, timers and base classes (endpoint, port, transport) that datagram transports share."""
