"""Integration tests of ``relay.store``."""
