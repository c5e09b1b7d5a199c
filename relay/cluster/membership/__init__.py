"""Peer discovery, join tokens and non-voting members."""
