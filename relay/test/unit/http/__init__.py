"""Unit tests of ``relay.http``."""
