"""The Raft consensus algorithm, as a state machine without I/O, a clock or its own randomness.

It behaves like etcd-io/raft 3.7 and sends exactly the same messages. Scenario files, some from etcd and some written
for relay, check every message and log line (see ``relay.test.tools.raft_scenarios``). The entry point is ``RawNode``,
which represents one node of one Raft group.

The docstrings in this package cite two sources by section number. For example, "paper 5.3" is section 5.3 of the Raft
paper by Ongaro and Ousterhout, and "thesis 6.4" is section 6.4 of Ongaro's dissertation.

    rawnode           the entry point: step, tick, propose, ready, advance
    types, codec      entries, messages, snapshots and membership changes; their encoding
    options, errors   node settings; exceptions
    machine           checks each message's term and dispatches it
    state             the state that all rules share, with its invariants
    election          roles, campaigns and votes
    follower, leader  the message handlers of each role
    proposals         appending proposals on the leader
    replication       sending entries and advancing the commit index
    tracker, quorum   each member's progress; simple and joint majorities
    membership        applies a configuration to a running node
    confchange        computes and validates configurations
    reads, read_only  linearizable reads
    log, unstable     the log; the newest entries, which are not yet on disk
    storage           the storage interface
    storage_messages  asynchronous storage writes
    describe, status  text descriptions and status reports
    logger            the logging interface

This implementation differs from etcd's in four ways:

- Even if it is the only voter, a leader serves reads only after it has committed an entry in its current term.
- After a restart, every entry that was already applied is treated as committed.
- The number of pending reads is limited.
- For size limits, an entry counts as the length of its payload plus 21 bytes.
"""
