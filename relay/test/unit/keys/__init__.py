"""Unit tests of ``relay.keys``."""
