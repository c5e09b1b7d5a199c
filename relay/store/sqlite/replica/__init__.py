"""A SQLite store that applies the entries of a Raft log."""
