"""Tests that need third-party software, such as browsers, brokers, Redis or Go."""

REQUIRES = ("checkout",)
