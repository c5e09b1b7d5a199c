"""Unit tests of ``relay.cluster.raft``."""
