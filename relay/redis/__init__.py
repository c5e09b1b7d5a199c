"""Carries messages between nodes through Redis, and stores their shared data there.

``relay.node.redis`` connects this package to the core, and ``docs/internals/redis-store.md`` lists the keys.

**Invariant.** Redis orders all writes: each one is a Lua script, which is atomic for all nodes. Pub/sub can lose
messages, so it never holds the only copy of anything that was acknowledged as stored.

**Owners.** No process owns a history. One script assigns the offset, stores the publication and publishes it, and even
the publisher's own node delivers it only when it arrives from Redis. Each process owns its inbox, and its positions in
the histories that its clients subscribe to. ``state`` lists the owners of all other data.

**A node pauses or is cut off.** After ``redis.silent_s``, the others close their links to it. When its subscriber
reconnects, it takes a new inbox, so a link never continues after a gap. Messages without a history are lost, and
``history_subscriber`` fetches the missed publications of histories, including new channels under a pattern.

**Redis fails over.** It may lose its latest writes, and would then reuse their offsets. The scripts notice the new
replication ID, and give each history a new epoch.

**History wrappers.** With ``store.kind: redis``, the core reaches ``history`` through ``state.retaining_history``,
which copies last values, and then ``state.subscribed_history``, which waits for earlier subscriptions.

Modules:
    connection            one reconnecting connection
    sentinel              finds the primary through Sentinel
    cluster               the slot map and redirections of a Redis Cluster
    client                sends commands to a single server or a cluster, whichever it finds
    script_sender         sends scripts by their digests, and keeps the order when Redis has forgotten one
    clock, server_clock   the time of Redis, which decides every expiry
    requirements          tries the commands that relay needs
    sweeper               deletes expired data in bounded steps
    durability            waits for replicas and the append-only file
    lua/, lua_files       the Lua code, and its loader
    history, scripts      channel history
    history_catalog       lists the channels that have a history
    replicas              decides how many replicas a write waits for
    history_confirmer     keeps unconfirmed publications from stored sessions
    history_expiry        finds the histories that the sweeper must visit
    history_feed          subscribes to publications, with ``shard_subscriber``
    history_subscriber    delivers publications once each, and fetches missed ones
    transport             links between nodes, with ``shard_inboxes`` and ``missing_nodes``
    presence, users       last-seen times; users' passwords and channels
    memory                the room in a server's memory
    state/                the other stores of ``store.kind: redis``
"""
