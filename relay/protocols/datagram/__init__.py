"""Code that all UDP-based transports share: sockets, demultiplexing, timers and base classes."""
