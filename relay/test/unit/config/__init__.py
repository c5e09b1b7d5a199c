"""Unit tests of ``relay.config``."""
