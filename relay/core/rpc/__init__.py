"""Procedures, pending calls and load balancing between providers."""
