"""Interop tests of ``relay.nat``."""
