"""Unit tests of ``relay.node.workers``."""
