"""Runs relay as a gate (gateway) or a node in a cluster of the due game framework. See docs/integrations/due.md."""
