"""Unit tests of ``relay.client``."""
