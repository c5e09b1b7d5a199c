"""Finds the settings that are meant to control access, but cannot take effect."""
