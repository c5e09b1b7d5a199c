"""Integration tests of ``relay.cli``."""
