"""Unit tests of ``relay.protocols``."""
