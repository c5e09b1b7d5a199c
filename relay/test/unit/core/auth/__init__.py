"""Unit tests of ``relay.core.auth``."""
