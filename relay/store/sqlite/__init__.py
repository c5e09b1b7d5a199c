"""The durable store, backed by one SQLite file.

Modules:
    store, threads, ops            the reactor-side API, its threads, and the operations passed to them
    writer, reader                 batched write transactions; concurrent queries
    history_writer, queue_writer   writes for channels and queues
    idempotency, last_values,
    sessions, last_errors          the other kinds of stored data
    row_cache, bulk_statements     cached metadata rows; multi-row SQL statements
    packing, recent_pages          many small publications in one row; the runs of them that were read last
    retention, free_space          incremental deletion; the room in the file and on its disk
    file, schema, connection       opening and migrating the file
    checkpoint, errors             WAL checkpoints; classification of SQLite errors
    checksums, metadata            detect damage to messages, and to the values that have no checksum
    intact_rows                    reads a page without its damaged rows
    rollback_markers               detects a file restored from an older copy
    replica/                       the variant that applies a Raft log
    tools/                         the implementation of ``relay store``
"""
