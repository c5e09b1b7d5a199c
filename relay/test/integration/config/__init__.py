"""Integration tests of ``relay.config``."""
