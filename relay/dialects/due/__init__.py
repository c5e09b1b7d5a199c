"""The client and cluster protocols of the due v2 game server framework. See docs/integrations/due.md."""
