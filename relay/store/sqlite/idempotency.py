"""Stores idempotency keys in SQLite, in the same transaction as the messages that they identify.

At the start of a transaction, the writer passes all the keys that it will need to ``prefetch``, which loads them with
one query. It then calls ``find`` and ``add`` for each message, and ``flush`` before it commits. ``find`` also sees the
keys that were added earlier in the same transaction.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from typing import Final

from relay.store.age_clock import KEY_GRACE_MS, AgeClock
from relay.store.sqlite.bulk_statements import BulkStatement

_FIND: Final = BulkStatement(
    "WITH wanted (place, realm, owner, key) AS (VALUES {rows})"
    " SELECT group_concat(wanted.place || ',' || keys.place || ',' || keys.until_ms || ',' || keys.digest)"
    " FROM wanted JOIN keys"
    " ON keys.realm = wanted.realm AND keys.owner = wanted.owner AND keys.key = wanted.key",
    4,
)
_WRITE: Final = BulkStatement("REPLACE INTO keys VALUES {rows}", 6)
_OLDEST: Final = (
    "SELECT key, realm, owner FROM keys INDEXED BY keys_by_age WHERE until_ms <= ? ORDER BY until_ms LIMIT ?"
)
# The text column must come first. Otherwise SQLite searches by the two numbers alone, and scans all of an owner's keys.
_REMOVE: Final = f"DELETE FROM keys WHERE (key, realm, owner) IN ({_OLDEST})"
_FOREVER_MS: Final = 1 << 62
"""The expiry of a schedule's last run (see ``relay.interfaces.last_runs``). Such a key is not counted or deleted."""
_COUNT: Final = f"SELECT (SELECT count(*) FROM keys) - (SELECT count(*) FROM keys WHERE until_ms = {_FOREVER_MS})"


class IdempotencyKeys:
    """The idempotency keys of all channels and queues."""

    def __init__(self, connection: sqlite3.Connection, keys_max: int, age_clock: AgeClock) -> None:
        self._connection = connection
        self._age_clock = age_clock
        self._keys_max = keys_max
        self._entries: dict[tuple[int, str], tuple[int, int, int]] = {}
        self._added: list[tuple[int, int, str, int, int, int]] = []
        self._count = 0
        self.recount()

    def recount(self) -> None:
        """Count the stored keys. This runs when the file is opened and after a rollback."""
        self._count = self._connection.execute(_COUNT).fetchone()[0]

    def prefetch(self, keys: Sequence[tuple[int, int, str]]) -> None:
        """Load the given (realm, owner, key) entries for ``find``. The owner identifies a channel or queue."""
        rows = [(index, *scoped_key) for index, scoped_key in enumerate(keys)]
        numbers = [int(text) for text in _FIND.query_items(self._connection, rows)]
        for start in range(0, len(numbers), 4):
            index, position, until_ms, digest = numbers[start : start + 4]
            _, owner, key = keys[index]
            self._entries[owner, key] = position, until_ms, digest

    def find(self, owner: int, key: str, window_ms: int) -> tuple[int, int] | None:
        """Return the position and digest stored under ``key``, or None if the key is unknown or has expired.

        ``window_ms`` is the time for which keys are currently remembered (the idempotency window). Only a key's expiry
        time is stored, so the key's age is inferred by assuming that the window has not changed.
        """
        position, until_ms, digest = self._entries.get((owner, key), (0, 0, 0))
        if until_ms and until_ms > self._age_clock.safe_now_ms(window_ms):
            return position, digest
        return None

    def add(self, realm: int, owner: int, key: str, position: int, until_ms: int, digest: int) -> None:
        """Store ``position`` (an offset or message number) under ``key``."""
        if (owner, key) not in self._entries:
            self._count += 1
        self._entries[owner, key] = position, until_ms, digest
        self._added.append((realm, owner, key, position, until_ms, digest))

    def set_last_run(self, realm: int, owner: int, key: str, number: int, due_s: int) -> None:
        """Store the number and due time of a schedule's last job under ``key``."""
        self._entries[owner, key] = number, _FOREVER_MS, due_s
        self._added.append((realm, owner, key, number, _FOREVER_MS, due_s))

    def import_last_run(self, realm: int, owner: int, key: str, number: int, due_s: int) -> None:
        """Like ``set_last_run``, but keep a later run if the store has one."""
        self.flush()
        self.prefetch([(realm, owner, key)])
        _, _, stored_due_s = self._entries.get((owner, key), (0, 0, 0))
        if due_s > stored_due_s:
            self.set_last_run(realm, owner, key, number, due_s)

    def flush(self) -> None:
        """Write the added keys. Call this before COMMIT."""
        added = self._added
        if not added:
            return
        latest_rows = {row[1:3]: row for row in added}  # by (owner, key)
        _WRITE.run(self._connection, list(latest_rows.values()))
        added.clear()

    def end_transaction(self, *, committed: bool) -> None:
        """Clear the per-transaction state after a commit or rollback."""
        self._entries.clear()
        self._added.clear()
        if not committed:
            self.recount()

    def trim(self, rows_max: int) -> int:
        """Delete up to ``rows_max`` keys, and return how many were deleted.

        Expired keys are deleted first. If there are still too many keys, those closest to expiry are deleted next.
        """
        removed = self._remove(self._age_clock.safe_now_ms(KEY_GRACE_MS), rows_max)
        surplus = min(self._count - self._keys_max, rows_max - removed)
        if surplus > 0:
            removed += self._remove(_FOREVER_MS, surplus)
        return removed

    def _remove(self, until_ms: int, rows_max: int) -> int:
        removed = self._connection.execute(_REMOVE, (until_ms, rows_max)).rowcount
        self._count -= removed
        return removed
