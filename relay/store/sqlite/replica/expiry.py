"""Finds out whether a replica has data that is due to expire.

Replicas expire data according to a time that the leader records in the Raft log. In an idle group, the leader records a
new time only if this search finds something. That avoids needless writes.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from relay.store.memory.queues import EXPIRED_GRACE_MS
from relay.store.sqlite.retention import SWEEP_CHANNELS

INDEX: Final = "CREATE INDEX IF NOT EXISTS last_values_expiring ON last_values (expires_ms) WHERE expires_ms > 0"

_EXPIRING: Final = "SELECT " + " OR ".join(
    f"EXISTS (SELECT 1 FROM {table} WHERE expires_ms > 0 AND expires_ms > ?1 - {grace} AND expires_ms <= ?2 - {grace})"
    for table, grace in (("publications", 0), ("retained", 0), ("last_values", 0), ("messages", EXPIRED_GRACE_MS))
)
_AGED: Final = (
    "SELECT count(*), max(channel), realm, ifnull(sum(kept > 0 AND age_ms_max > 0 AND (SELECT at_ms FROM publications p"
    " WHERE p.realm = page.realm AND p.channel = page.channel ORDER BY offset LIMIT 1) < ?3 - age_ms_max), 0)"
    f" FROM (SELECT * FROM channels WHERE (realm, channel) > (?1, ?2) ORDER BY realm, channel LIMIT {SWEEP_CHANNELS})"
    " page GROUP BY realm ORDER BY realm"
)


class ExpirySearch:
    """Searches for data that is due to expire, one step at a time.

    Each step checks the explicit expiry times of all data. It also checks the next batch of channels for publications
    that exceed their channel's maximum age.
    """

    def __init__(self) -> None:
        self._cursor = (0, 0)

    def step(self, connection: sqlite3.Connection, log_ms: int, now_ms: int) -> bool:
        """Return whether this step finds data that expires if the log's time goes from ``log_ms`` to ``now_ms``."""
        realms = connection.execute(_AGED, (*self._cursor, now_ms)).fetchall()
        channels_checked = sum(count for count, *_ in realms)
        if channels_checked == SWEEP_CHANNELS:
            _, last_channel, last_realm, _ = realms[-1]
            self._cursor = (last_realm, last_channel)
        else:
            self._cursor = (0, 0)

        if any(aged_channels for *_, aged_channels in realms):
            return True
        (has_expiring_rows,) = connection.execute(_EXPIRING, (log_ms, now_ms)).fetchone()
        return bool(has_expiring_rows)
