"""Compatibility with Fabrica."""
