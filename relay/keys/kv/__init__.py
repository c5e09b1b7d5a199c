"""The replicated key-value store as a pure state machine: keys with revisions, leases, elections and client sessions.

    entry ─▶ commands.decode ─▶ machine ─┬─▶ sessions      deduplicates commands
                                         ├─▶ transactions  ─▶ keyspace ─▶ watch_history
                                         ├─▶ leases        expires keys that are not renewed
                                         └─▶ elections     picks the leader among candidates
    state ◀─▶ snapshot

This package never reads a clock. The current time reaches it as a command in the Raft log. Given the same commands,
every node therefore produces exactly the same state.

``internal_keys`` names the keys in which relay keeps its own state, and ``document_usage`` counts the space that
each realm's documents take.
"""
