"""Unit tests of ``relay.dialects.mqtt``."""
