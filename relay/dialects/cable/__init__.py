"""Clients of Cable: docs/cable.md."""
