"""Integration tests of ``relay.reactor``."""
