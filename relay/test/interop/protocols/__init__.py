"""Interop tests of ``relay.protocols``."""
