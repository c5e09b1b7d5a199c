"""Clients of due v2: docs/due.md."""
