"""Integration tests of ``relay.bridges``."""
