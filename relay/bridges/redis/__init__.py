"""Shares history, presence and users through Redis, and carries messages between nodes over it."""
