"""Runs one node as several processes: the primary worker (worker 0) and the secondary workers that it spawns.

Every worker runs the same services. Clients' messages pass between workers over Unix sockets, as they do between nodes.
The primary worker also has a control channel to each secondary worker.

**Invariant.** Only the primary worker opens the node's stores, so it orders all writes. Its replies and the
stored publications share a link, so after one round trip, a worker has everything that was stored before.

**Owners.** A session belongs to the worker that serves it. The primary worker owns the listening sockets, histories,
queues, keys and outboxes, and orders changes to the shared tables. Each worker has a copy of those tables and of the
last values. A cluster or the Redis store takes over the stored data; see ``relay.node.cluster`` and
``relay.node.redis``.

**A worker pauses or exits.** A slow worker slows publishers down until it counts as lost. If it returns, it receives
the tables and last values again, and disconnects the subscribers of histories so that they recover what they missed. If
it exits, the primary worker publishes its wills and starts another, which accepts clients only once it has the shared
state. No worker replaces the primary one: when that exits, they all do.

Modules:
    deployment: Chooses the services and stores of each worker.
    identity: The worker's number and the number of workers.
    supervisor: Starts and restarts the secondary workers.
    main: The entry point of a secondary worker.
    control_channel: Carries configuration, sockets and commands to a secondary worker.
    sockets: The listening sockets of all workers.
    links: Message links between the workers, using ``relay.internode``.
    http_handoff, datagram_handoff: Pass connections and datagrams to the worker that must handle them.
    shared_state: Access to the primary worker's histories, queues and last-seen times.
    last_values: Keeps the last values of all workers in step with those of the primary worker.
    session_writes: Makes publishers wait until the primary worker has stored its sessions.
    shared_tables: Memberships and revoked tokens, replicated to all workers.
    keys, wills: The key-value store and the wills, which the primary worker keeps for all.
    cluster, procedures: Access to the cluster and its procedures through the primary worker.
    forwarded_caller: Stands in for the session of a forwarded call.
    health: Shares problems, so that each worker reports the state of the whole node.
    connection_counts, metrics, counter_totals: Node-wide totals.
"""
