"""The RPC protocol of Teleport 3 to 5 and its successor, erpc 6 and 7. See docs/integrations/teleport.md."""
