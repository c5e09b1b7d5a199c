"""Runs the configurations that relay generates or ships, for ``test_shipped_sites``."""
