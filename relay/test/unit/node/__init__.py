"""Unit tests of ``relay.node``."""
