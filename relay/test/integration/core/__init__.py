"""Integration tests of ``relay.core``."""
