"""Unit tests of ``relay.util``."""
