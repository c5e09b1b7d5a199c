"""Interop tests of ``relay.core``."""
