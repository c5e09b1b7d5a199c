"""Sharded, replicated storage for a cluster's histories, queues, last values and persistent sessions.

Each name hashes to one of 256 shards, called slots, and each slot belongs to a Raft group::

    core ── IHistory ─▶ ``history`` ─▶ ``proposer`` ─▶ the group's leader ─▶ committed by a majority
                                                                             │ on every node
    subscribers ◀── events ── ``state_machine`` ◀── the replica store ◀──────┘

**Invariant.** A replica changes only by applying its group's log, which also supplies the time. Replicas that have
applied the same entries therefore hold the same data. A write is acknowledged once a majority has it on disk and this
node has applied it.

**Owners.** Durable histories and last values have none: any node proposes writes and reads its own replica. A group's
leader runs its queues, and hosts its in-memory histories, which are not in the log. A stored session belongs to its
holder, the process that serves it, and the log decides between processes that claim it.

**A node pauses or is cut off.** The others elect new leaders, which take over its queues and adopt its sessions. Its
in-memory histories start again under new epochs. The node cannot commit anything meanwhile, so its writes time out with
the outcome ``unknown``. When it returns, it stops running the queues, and learns from the log which sessions it has
lost. If it gets a snapshot instead of the missed entries, ``SlotManager.on_skipped`` reports the gap to the core.

The modules:

    manager             Maps names to Raft groups, and starts those groups.
    membership          Applies changes in the cluster's membership to every group.
    proposer            Proposes commands so that each is executed at most once, and in order.
    batching            Splits a batch of writes into commands for each group.
    state_machine       Applies log entries to the replica store, which is this node's copy of a group's data.
    interfaces          Defines the interface of the replica store.
    supervision         Advances a group's time, and detects a replica that is damaged or differs from the others.
    history             Stores durable channel history.
    last_values         Stores last values (retained messages), and keeps a node's table complete in them.
    memory_history      Sends requests for in-memory history to the leader of each group, which hosts that history.
    memory_leader       Serves those requests on the leader, and hands the history over to the next leader.
    memory_values       Keeps a process's table complete in the last values of the in-memory histories.
    memory_node         Creates and connects the parts of the in-memory history.
    queues              Stores queues.
    queue_leadership    Runs the queues of the groups that this node leads.
    queue_locator       Finds the node that leads a queue.
    sessions            Stores persistent sessions and their wills.
    orphaned_sessions   Takes over the persistent sessions of a lost node.
    import_plan         Tracks the data imports that a new cluster must wait for.
    idempotency_expiry  Expires idempotency keys.
    majority_room       Keeps a node from proposing more than a majority of the disks can take.
    disk_watch          Handles a full disk, and compacts the logs of idle groups.
"""
