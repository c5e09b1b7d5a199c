"""Unit tests of ``relay.core``."""
