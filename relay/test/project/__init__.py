"""Checks on the project itself: layering, public API, stored data, documentation and packaging."""

REQUIRES = ("checkout",)
