"""Reads the configuration from files and environment variables, and explains errors in it."""
