"""Framing and adapters for each transport of the Python client."""
