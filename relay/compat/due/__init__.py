"""Runs relay in a cluster of the "due" game server framework, as a gate (gateway) or a node (back-end server).

See docs/integrations/due.md.
"""
