"""Integration tests of ``relay.nat``."""
