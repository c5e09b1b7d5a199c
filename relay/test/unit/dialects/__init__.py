"""Unit tests of ``relay.dialects``."""
