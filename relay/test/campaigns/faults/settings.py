"""The configuration that the nodes of every deployment have in common."""

from __future__ import annotations

from typing import Final

from relay.test.support.settings import ALL_PERMISSIONS

CHANNELS: Final = ("kept.0", "kept.1", "kept.2")
QUEUES: Final = ("jobs.1", "jobs.2", "jobs.3")
"""The names hash to slots in different Raft groups, so that each group has one channel and one queue."""
MEMORY_CHANNELS: Final = ("recent.0", "recent.1", "recent.2")
BALLAST_CHANNELS: Final = ("ballast.0", "ballast.3", "ballast.6")
"""One in each Raft group that stores channels. They keep only their latest message."""
KEPT_MAX: Final = 100_000
"""More messages than a channel gets in one round."""
DAY_S: Final = 86_400
JOB_LEASE_S: Final = 60
"""The lease of the slow workers. It outlasts most faults, so their jobs must not be cancelled meanwhile."""
SMALL_QUEUE: Final = "small"
SMALL_QUEUE_BYTES: Final = 45_000
JWT_SECRET: Final = "the secret that signs the fault campaign's tokens"
UNLIMITED: Final = {"messages_max": 0, "bytes_max": 0}
_KEPT: Final = {"messages_max": KEPT_MAX, "bytes_max": 0, "age_s_max": DAY_S}
QUEUE_RULE: Final = {"lease_s": 5, "absence_s": 1, "backoff_s_min": 0, "deliveries_max": 1000, "ttl_s": DAY_S}
_ALLOWED: Final = {name: ["**"] for name in ("publish", "subscribe", "push", "enqueue", "consume", "manage")}
RULES: Final = {
    "channels": [
        *(
            {"pattern": f"{prefix}.*", "history": {"kind": "durable", **_KEPT}}
            for prefix in ("kept", "still", "devices", "fresh", "meters", "status")
        ),
        {"pattern": "stream.*", "history": {"kind": "durable", **UNLIMITED}},
        {"pattern": "flood.*", "history": {"kind": "durable", **UNLIMITED}},
        {"pattern": "ballast.*", "history": {"kind": "durable", "messages_max": 1}},
        *({"pattern": f"{prefix}.*", "history": {"kind": "memory", **_KEPT}} for prefix in ("recent", "latest")),
        {"pattern": "all.*.memory", "history": {"kind": "memory", **_KEPT}},
    ],
    "pushes": [{"pattern": "all.**", "inbox": "away"}],
    "history": {"recovery_messages_max": KEPT_MAX},
    "queues": [
        *({"pattern": f"{prefix}.*", **QUEUE_RULE} for prefix in ("jobs", "parked", "tasks", "all")),
        {"pattern": "chores.*", **QUEUE_RULE, "lease_s": JOB_LEASE_S, "ttl_s": 0},
        {"pattern": "outlasting.*", "deliveries_max": 1},
        {"pattern": "poison.*", "deliveries_max": 2, "absence_s": 1},
        {"pattern": SMALL_QUEUE, **QUEUE_RULE, "bytes_max": SMALL_QUEUE_BYTES},
    ],
    "auth": {
        "order": ["jwt", "anonymous"],
        "jwt": [{"algorithms": ["HS256"], "secret": JWT_SECRET, "permissions": ALL_PERMISSIONS}],
        "anonymous": {
            "permissions": {**_ALLOWED, "call": ["$admin.**", "$raft.**", "$keys.**", "$config.**", "match.*"]}
        },
    },
}
