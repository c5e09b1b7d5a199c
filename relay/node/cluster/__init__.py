"""Services that make the node part of a cluster or a mesh."""
