"""Unit tests of ``relay.dialects.majula``."""
