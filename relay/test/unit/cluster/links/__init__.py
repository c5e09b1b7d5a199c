"""Unit tests of ``relay.cluster.links``."""
