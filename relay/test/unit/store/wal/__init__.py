"""Unit tests of ``relay.store.wal``."""
