"""Clients of Fabrica Net and of its gateway Janus: docs/fabrica.md."""
