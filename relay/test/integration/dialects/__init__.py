"""Integration tests of ``relay.dialects``."""
