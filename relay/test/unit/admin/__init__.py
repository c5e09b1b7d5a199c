"""Unit tests of ``relay.admin``."""
