"""Integration tests of ``relay.client``."""
