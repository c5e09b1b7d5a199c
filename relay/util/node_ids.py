"""Type aliases that distinguish the two ways of referring to nodes.

They are not ``NewType``s, because every bitwise operation on the per-message path would then need a call.
"""

type NodeId = int
"""The number of a node or worker process. It means the same on every node."""

type NodeMask = int
"""A set of other nodes, with one bit for each. Each process assigns the bits itself, so masks are never sent."""
