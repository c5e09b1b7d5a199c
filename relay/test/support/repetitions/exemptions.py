"""What may be left after work has ended."""

BOUNDED_CACHES = {
    "ConversationManager._ended_cleanly": "relay.client.direct.manager._ENDED_MAX",
    "ErrorLog._entries": "relay.hosting.error_log.ENTRIES_PER_OWNER_MAX",
    "Hub._rules": "relay.core.hub.RULE_CACHE_MAX",
    "LeaseTracker._recently_acknowledged": "relay.client.queue_leases.DONE_MAX",
    "LogThrottle._logged_at": "relay.util.log_throttle.KEYS_MAX",
    "LogThrottle._suppressed": "relay.util.log_throttle.KEYS_MAX",
    "MemoryPresence._realms": "relay.config.store.Store.users_max",
    "MemoryQueues._realms": "relay.config.store.Store.queues_max",
    "MemoryQueues._sweep_cursor": "relay.config.store.Store.queues_max",
    "OwnFiles._former_files": "relay.util.own_files.FORMER_FILES_MAX",
    "PatternTable._cache": "relay.wire.names.CACHED_NAMES_MAX",
    "Positions._own_session_ids": "relay.client.protocol.positions.SESSIONS_MAX",
    "QueueActivity._samples": "relay.admin.monitoring.activity.SAMPLES_MAX",
    "RejectionLog._rows": "relay.config.api.Api.refusals_max",
    "Resolution.totals": "relay.admin.monitoring.chart_archive.ROWS_MAX",
    "ResumeBuffer.kept": "relay.client.options.ClientOptions.unacked_bytes_max",
    "Rule._verdicts": "relay.core.permissions.VERDICTS_MAX",
    "RunPolicy._verdicts": "relay.core.run_policy.RULES_MAX",
    "Session.unacked": "relay.config.Timing.resume_bytes_max",
    "Sessions._sessions": "relay.keys.kv.commands.Limits.sessions_max",
    "TimeSeries.minutes": "relay.admin.monitoring.timeseries.MINUTES",
    "TimeSeries.seconds": "relay.admin.monitoring.timeseries.SECONDS",
    "TimerWheel._buckets": "relay.util.timer_wheel.SPARE_BUCKETS",
    "WatchHistory._events": "relay.keys.kv.commands.Limits.history_events_max",
    "relay.dialects.mqtt.inbound.CHANNELS_BY_TOPIC": "relay.dialects.mqtt.inbound.TOPICS_KNOWN_MAX",
    "relay.dialects.mqtt.topics.filter_of": "relay.wire.names.CONVERSIONS_MAX",
}
"""The containers that fill up with use, each with the constant or setting that bounds it."""

LIBRARY_CYCLES = {
    "_WAMPJsonDecoder": "Autobahn creates a JSON decoder for each message of a component.",
    "py_make_scanner": "That decoder has a recursive function.",
    "_get_class_mro_and_typevar_mappings": "msgspec inspects a type with a recursive function.",
    "_SelectorSocketTransport._read_ready": "asyncio leaves a bound method in a closed transport.",
    "staggered_race": "asyncio tries a host's addresses with a recursive function.",
    "sock_recv": "asyncio keeps the error of the test's own socket.",
    "Provides -> ": "zope.interface describes each listening port.",
    "ThreadPool.callInThreadWithCallback.<locals>.inContext() -> tuple -> cell": "Twisted empties it after the call.",
}
"""Parts of the descriptions of cycles that libraries make."""


def is_exempt(cycle):
    return any(part in cycle for part in LIBRARY_CYCLES)
