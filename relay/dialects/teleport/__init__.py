"""Peers of Teleport 3 to 5 and erpc 6 and 7: docs/teleport.md."""
