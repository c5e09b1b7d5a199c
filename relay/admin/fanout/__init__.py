"""Runs an admin operation on every node and merges the replies."""
