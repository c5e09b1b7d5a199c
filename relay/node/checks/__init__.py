"""Configuration checks, and the preflight checks that run before a node starts."""
