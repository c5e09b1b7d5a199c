"""The stores behind ``store.kind: redis``. ``docs/internals/redis-store.md`` describes their keys.

Modules:
    keyspace          runs scripts on a group of keys that share a hash slot
    poller            repeats a coroutine in the background
    roster            the live processes, and the division of work among them
    queues            queues and inboxes, with ``queue_partition`` and ``queue_scripts``
    command_log       the log of the key-value store, which also holds revocations and memberships
    last_values       last values (retained messages), with ``retaining_history``
    sessions          persistent sessions and wills, with ``session_partition`` and ``session_scripts``
    journal_feed      the entries of the session journal that this process needs
    outboxes          undelivered events of webhooks and broker sinks
    realm_quota       measures the realms for ``store.realm_bytes_max``
"""
