"""Interop tests of ``relay.cluster``."""
