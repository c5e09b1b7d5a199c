"""Interop tests of ``relay.dialects``."""
