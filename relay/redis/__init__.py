"""Shares history, presence and users through Redis, and carries messages between nodes over it.

Modules:
    connection           one reconnecting connection
    sentinel             finds the primary through Sentinel
    cluster              the slot map and redirections of a Redis Cluster
    client               sends commands to a single server or a cluster, whichever it finds
    history, scripts     channel history
    history_catalog      lists the channels that have a history
    shard_subscriber     receives publications from the shards of a cluster
    history_subscriber   delivers publications once each, and fetches missed ones
    transport            links between nodes
    durability           waits for replicas and the append-only file
    tls                  verifies servers that a cluster announces by IP address
    state                the other stores of ``store.kind: redis``
    presence, users      last-seen times; users' passwords and channels
"""
