"""Interop tests of ``relay.client``."""
