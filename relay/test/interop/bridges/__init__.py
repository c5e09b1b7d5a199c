"""Interop tests of ``relay.bridges``."""
