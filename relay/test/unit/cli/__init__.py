"""Unit tests of ``relay.cli``."""
