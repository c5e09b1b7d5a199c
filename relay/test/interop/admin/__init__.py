"""Interop tests of ``relay.admin``."""
