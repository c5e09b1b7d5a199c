"""Lowers the fixed bounds of caches, which the campaign's light load would take hours or days to reach.

The code that enforces a bound is not changed, so a cache that ignores its bound still grows.
"""

import functools
import importlib

ENTRIES_MAX = 200
RARE_ENTRIES_MAX = 40
"""The bound of the caches that gain less than one entry in each round, and would still be filling after the warm-up."""
KEY_LIMITS = {"history_events_max": 100}
"""A setting in a cluster and on Redis, but fixed on a single node."""
KEY_LOG_BYTES_MAX = 64 << 10
"""SQLite caches the pages of a single node's key log, which grows until it is replaced by a snapshot."""
BOUNDS = (
    "relay.bridges.lifecycle.tracker.CLOSED_IDS_MAX",
    "relay.keys.kv.watch_history._TRIM",
    "relay.internode.codec.CACHED_ORIGINS_MAX",
    "relay.internode.interest.CHANGES_MIN",
    "relay.internode.lookups.occupancy.RECENT_CHANGES_MAX",
    "relay.core.channels.pattern_gaps.RECENT_MAX",
    "relay.core.channels.histories.POLICY_CACHE_MAX",
    "relay.core.last_values.reader.SHOWN_MAX",
    "relay.core.hub.RULE_CACHE_MAX",
    "relay.dialects.mqtt.inbound.TOPICS_KNOWN_MAX",
    "relay.redis.history_subscriber.CHANNELS_IDLE_MAX",
    "relay.wire.names.CACHED_VALUES_MAX",
    "relay.wire.names.CONVERSIONS_MAX",
)
CACHED_FUNCTIONS = (
    "relay.core.channels.plain_events._decode_head",
    "relay.core.internode.reporters._rank",
)


def lower_bounds():
    """Lower the ``BOUNDS``. Call this before the node's services exist, because a ``BoundedTable`` copies its bound."""
    for path in BOUNDS:
        module, name = _locate(path)
        setattr(module, name, min(getattr(module, name), ENTRIES_MAX))


def shrink_caches():
    """Make this process's other large caches small."""
    # The clients' processes import this module too.
    from relay.client import queue_leases
    from relay.http import head
    from relay.node.local_keys import command_log, store

    command_log.SNAPSHOT_LOG_BYTES = min(command_log.SNAPSHOT_LOG_BYTES, KEY_LOG_BYTES_MAX)
    store.ClusterKeys = functools.partial(store.ClusterKeys, **KEY_LIMITS)
    queue_leases.DONE_MAX = min(queue_leases.DONE_MAX, RARE_ENTRIES_MAX)
    head._read_cached = functools.lru_cache(RARE_ENTRIES_MAX)(head._read_cached.__wrapped__)
    for path in CACHED_FUNCTIONS:
        module, name = _locate(path)
        setattr(module, name, functools.lru_cache(ENTRIES_MAX)(getattr(module, name).__wrapped__))


def _locate(path):
    module_name, _, name = path.rpartition(".")
    return importlib.import_module(module_name), name
