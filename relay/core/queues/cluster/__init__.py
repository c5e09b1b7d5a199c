"""Access to queues whose leader is another node."""
