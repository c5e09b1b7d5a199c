"""Integration tests of ``relay.util``."""
