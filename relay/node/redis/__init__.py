"""Connects a node to the links and stores in ``relay.redis``, which says who owns each piece of data in Redis.

The following applies to ``store.kind: redis``.

**Invariant.** A process admits its first client only after it has joined the roster and read the revocations. At
shutdown, it leaves the roster only after its last write. ``state`` and ``membership`` order these steps.

**Owners.** Each process, including each worker, has its own connections, roster entry, sessions and names. Only primary
workers accept work from the roster: queues, the adoption of sessions and outboxes, and the removal of lost names.

**A process pauses or is cut off.** It keeps its clients and its ID, but its generation in the roster ends, and with
that its work. ``membership`` then takes it through the same steps as at start-up. Meanwhile, ``readiness`` delays its
logins, and refuses them after a grace period. Each store also checks its own owners and repairs its own losses, because
one shard of a Redis Cluster can fail over without ending a generation.

Modules:
    deployment: Chooses the services and builds the stores.
    storage: The connections, histories and last-seen times.
    checks: Tries what the configuration needs of Redis.
    version_check: Looks for nodes of an incompatible release, before this one starts.
    messaging: The links to other processes, and the feed of publications.
    missed_channels: Finds the channels that pattern subscribers have missed.
    history_values: Fetches the last values of the histories, for a node with its own store.
    workers, worker_transport: Combine those links with the ones between workers.
    expiry: Follows Redis's clock, runs the sweeper, and reports lost data.
    users: The directory for ``redis.users``.
    state: Connects the other stores to the core, with the following modules.
    membership: Joins the other processes, at start-up and after every interruption.
    readiness: Decides whether the process knows enough to accept a login.
    queues: Runs the queues of the partitions that are assigned to this process.
    keys: The key-value store, with revocations and memberships.
    names, history_interest, last_values: Ensure that this process receives what its clients need.
    local_data, move: Read the data directories of stopped nodes, and write their contents to Redis.
"""
