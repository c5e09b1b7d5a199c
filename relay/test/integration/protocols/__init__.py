"""Integration tests of ``relay.protocols``."""
