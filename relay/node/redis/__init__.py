"""Runs a node with ``store.kind: redis``, on the stores in ``relay.redis.state``.

Modules:
    state: Connects the stores to the core, and orders their start-up and shutdown.
    queues: Runs the queues of the partitions that are assigned to this process.
    keys: The key-value store, with revocations and memberships.
    local_data, move: Read the data directories of stopped nodes, and write their contents to Redis.
"""
