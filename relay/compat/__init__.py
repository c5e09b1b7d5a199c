"""Compatibility with other messaging systems, in one package for each."""
