"""Storage: channel histories, queues and idempotency keys, and the cluster's write-ahead log and snapshots.

Modules:
    factory           creates a node's stores on first use
    memory/           the in-memory store
    sqlite/           the SQLite store, its Raft replica, and the tools for ``relay store``
    wal/              the write-ahead log shared by all Raft groups
    snapshots         Raft snapshot files
    key_log           the SQLite file of a single node's key-value store
    backup_file       the file format of a cluster backup
    internal_names    recognizes the realms and queues that relay stores for itself
    filesystem        the file system interface used by the log and the snapshots
    quota             storage limits, in total and per realm
    idempotency       duplicate detection by idempotency key
    age_clock         age calculations that tolerate changes to the system clock
    cleared_values    recognizes a last value that has been cleared
    purge_counters    counts deleted channels, so that a client can tell whether an empty channel lost publications
    rollback_markers  detects data files that were restored from an older copy
"""
