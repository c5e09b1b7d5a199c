"""Sharded, replicated storage for a cluster's histories, queues, last values and persistent sessions.

Each name hashes to one of 256 shards, called slots, and each slot belongs to a Raft group::

    core ── IHistory ─▶ ``history`` ─▶ ``proposer`` ─▶ the group's leader ─▶ committed by a majority
                                                                             │ on every node
    subscribers ◀── events ── ``state_machine`` ◀── the replica store ◀──────┘

The modules:

    manager, membership          map names to groups and start them; keep their members in sync
    proposer, batching           propose commands once and in order; split batches by group
    state_machine, interfaces    apply entries to the replica store; that store's interface
    history, last_values         durable channel history; last values (retained messages)
    memory_history               the client side of in-memory history, which is hosted by each group's leader
    memory_leader, memory_node   its leader side and handover; the wiring for both
    queues                       the replicated queue store
    queue_leadership             runs the queues of the groups that this node leads
    queue_locator                finds the node that leads a queue
    sessions, orphaned_sessions  persistent sessions and wills; adopts those of a lost node
    import_plan                  the imports that a new cluster waits for
    idempotency_expiry           expires idempotency keys
    disk_watch                   handles a full disk, and compacts idle groups
"""
