"""Unit tests of ``relay.dialects.wamp``."""
