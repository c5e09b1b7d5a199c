"""Unit tests of ``relay.cluster``."""
