"""Integration tests of ``relay.cluster``."""
