"""Drivers that run HAProxy or nginx as the reverse proxy."""
