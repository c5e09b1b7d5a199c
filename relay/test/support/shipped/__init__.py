"""Runs the configurations that relay generates or ships."""
