"""Builds, sends and receives the snapshots of Raft groups."""
