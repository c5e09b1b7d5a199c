"""Unit tests of ``relay.dialects.centrifuge``."""
