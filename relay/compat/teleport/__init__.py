"""Compatibility with Teleport."""
