"""Integration tests of ``relay.bench``."""

REQUIRES = ("checkout",)
