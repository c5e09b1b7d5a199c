"""Unit tests of ``relay.core.rooms``."""
