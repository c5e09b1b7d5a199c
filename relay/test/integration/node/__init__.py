"""Integration tests of ``relay.node``."""
