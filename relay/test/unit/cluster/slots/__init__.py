"""Unit tests of ``relay.cluster.slots``."""
