"""Tests for ``relay.hosting``."""
