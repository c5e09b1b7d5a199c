"""Unit tests of ``relay.internode``."""
