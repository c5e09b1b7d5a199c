"""Unit tests of ``relay.core.queues``."""
