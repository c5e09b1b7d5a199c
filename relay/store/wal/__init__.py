"""The write-ahead log that all Raft groups of a node share."""
