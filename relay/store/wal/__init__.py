"""The write-ahead log that all Raft groups of a node share.

Modules:
    log                    the public class, ``WriteAheadLog``
    groups, raft_storage   the table of Raft groups, and the storage of each
    queue, writer          pending writes, and their encoding into batches
    format, segment        the on-disk format and the segment files
    recovery               replay and corruption checks at start-up
    threads                the writer and maintenance threads
    rollback_markers       detects a log restored from an older copy
"""
