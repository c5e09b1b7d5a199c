"""Sharded, replicated storage for a cluster's histories, queues, last values and persistent sessions.

Each name hashes to one of 256 shards, called slots, and each slot belongs to a Raft group::

    core ── IHistory ─▶ ``history`` ─▶ ``proposer`` ─▶ the group's leader ─▶ committed by a majority
                                                                             │ on every node
    subscribers ◀── events ── ``state_machine`` ◀── the replica store ◀──────┘

The modules:

    manager             Maps names to Raft groups, and starts those groups.
    membership          Applies changes in the cluster's membership to every group.
    proposer            Proposes commands so that each is executed at most once, and in order.
    batching            Splits a batch of writes into commands for each group.
    state_machine       Applies log entries to the replica store, which is this node's copy of a group's data.
    interfaces          Defines the interface of the replica store.
    supervision         Advances a group's time, and detects a replica that is damaged or differs from the others.
    history             Stores durable channel history.
    last_values         Stores last values (retained messages).
    memory_history      Sends requests for in-memory history to the leader of each group, which hosts that history.
    memory_leader       Serves those requests on the leader, and hands the history over to the next leader.
    memory_node         Creates and connects the parts of the in-memory history.
    queues              Stores queues.
    queue_leadership    Runs the queues of the groups that this node leads.
    queue_locator       Finds the node that leads a queue.
    sessions            Stores persistent sessions and their wills.
    orphaned_sessions   Takes over the persistent sessions of a lost node.
    import_plan         Tracks the data imports that a new cluster must wait for.
    idempotency_expiry  Expires idempotency keys.
    disk_watch          Handles a full disk, and compacts the logs of idle groups.
"""
