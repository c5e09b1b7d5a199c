"""Runs one node as several processes: the primary worker (worker 0) and the secondary workers that it spawns.

Every worker runs the same services. Clients' messages pass between workers over Unix sockets, as they do between nodes.
The primary worker also has a control channel to each secondary worker.

Modules:
    identity: The worker's number and the number of workers.
    supervisor: Starts and restarts the secondary workers.
    main: The entry point of a secondary worker.
    control_channel: Carries configuration, sockets and commands to a secondary worker.
    sockets: The listening sockets of all workers.
    links: Message links between the workers, using ``relay.cluster.routing``.
    http_handoff, datagram_handoff: Pass connections and datagrams to the worker that must handle them.
    shared_state, remote_stores: Access to the primary worker's histories, queues and last values.
    shared_tables: Memberships and revoked tokens, replicated to all workers.
    cluster, procedures: Access to the cluster and its procedures through the primary worker.
    connection_counts, metrics: Node-wide totals.
"""
