"""Unit tests of ``relay.app``."""
