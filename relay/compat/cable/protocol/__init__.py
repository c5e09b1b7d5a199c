"""The server side of the Cable client protocol. See docs/integrations/cable.md."""
