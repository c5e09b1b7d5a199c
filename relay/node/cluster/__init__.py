"""Services that make the node part of a cluster or a mesh. Start with ``deployment`` or ``mesh``."""
