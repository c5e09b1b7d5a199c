"""Unit tests of ``relay.bridges``."""
