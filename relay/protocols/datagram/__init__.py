"""The UDP socket, port base class, demultiplexer and timers that the datagram transports share."""
