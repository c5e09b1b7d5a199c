"""Integration tests of ``relay.bench``."""
