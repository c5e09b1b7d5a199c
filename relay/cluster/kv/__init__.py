"""The replicated key-value store as a pure state machine: keys with revisions, leases, elections and client sessions.

    entry ─▶ commands.decode ─▶ machine ─┬─▶ sessions      deduplicates commands
                                         ├─▶ transactions  ─▶ keyspace ─▶ watch_history
                                         ├─▶ leases        expires keys that are not renewed
                                         └─▶ elections     picks the leader among candidates
    state ◀─▶ snapshot

This package has no clock; time arrives as a replicated command. The same commands produce the same bytes on every node.
"""
