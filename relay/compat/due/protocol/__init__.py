"""The client and cluster protocols of version 2 of the "due" game server framework. See docs/integrations/due.md."""
