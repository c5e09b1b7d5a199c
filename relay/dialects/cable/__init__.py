"""The server side of the Cable client protocol. See docs/cable.md."""
