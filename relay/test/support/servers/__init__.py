"""Starts nodes and third-party servers as child processes."""
