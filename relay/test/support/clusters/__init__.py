"""In-process clusters."""
