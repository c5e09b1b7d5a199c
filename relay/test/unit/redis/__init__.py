"""Unit tests of ``relay.redis``."""
