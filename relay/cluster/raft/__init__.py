"""The Raft consensus algorithm, as a state machine without I/O, a clock or its own randomness.

It behaves like etcd-io/raft 3.7, message for message. Scenario files from that project and from this one check every
message and log line (``relay.test.tools.raft_scenarios``). A ``RawNode`` is one node of one group.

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
    log, unstable     the log, and its tail that is not yet durable
    storage           the storage interface, and an in-memory implementation
    storage_messages  asynchronous storage writes
    describe, status  text descriptions and status reports
    logger            the logging interface

It differs from etcd in four ways. A single voter serves reads only after committing an entry in its term. After a
restart, applied entries count as committed. The number of pending reads is limited. An entry's size is its payload plus
21 bytes.
"""
