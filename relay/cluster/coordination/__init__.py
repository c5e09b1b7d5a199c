"""The key-value client, elections, shared tables and the ``$raft`` procedures."""
