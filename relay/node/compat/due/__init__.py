"""relay as a gate or a node among those of due: docs/due.md."""
