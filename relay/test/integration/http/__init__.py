"""Integration tests of ``relay.http``."""
