"""Unit tests of ``relay.store``."""
