"""Unit tests of ``relay.nat``."""
