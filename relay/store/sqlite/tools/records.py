"""Reads a SQLite store, standalone or replicated, as backup records (``relay.interfaces.backup_records``)."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator
from itertools import starmap
from operator import attrgetter
from typing import Any, Final

from relay.interfaces.backup_records import (
    ROW_BYTES,
    HistoryRecord,
    IdempotencyRecord,
    LastSeenRecord,
    LastValueRecord,
    MessageRow,
    OutboxRecord,
    PublicationRow,
    QueueRecord,
    SessionRecord,
    SlotRecord,
)
from relay.interfaces.records import _REDO_RECORD
from relay.store.sqlite import last_errors
from relay.store.sqlite.checksums import TABLES, ChecksumMismatch, is_intact
from relay.store.sqlite.connection import connect
from relay.store.sqlite.packing import unpack

CACHE_BYTES: Final = 1_048_576
PART_BYTES: Final = 8192
"""The maximum total size of the rows in one record. A larger row gets a record of its own.

Records are small so that they fit in any Raft command.
"""
LOCAL_QUEUES: Final = ("$webhook.", "$bridge.")
"""The name prefixes of the outboxes of webhooks and sinks. They belong to one node, and are never replicated."""

_CHANNELS: Final = (
    "SELECT r.name, n.name, c.realm, c.channel, c.epoch, c.last, c.used_ms, c.messages_max, c.bytes_max, c.age_ms_max"
    " FROM channels c JOIN channel_names n USING (realm, channel) JOIN realms r ON r.id = c.realm WHERE c.last > 0"
    " ORDER BY c.realm, c.channel"
)
_PUBLICATION: Final = "offset, at_ms, expires_ms, frame"
_OF_CHANNEL: Final = "WHERE realm = ? AND channel = ? ORDER BY offset"
_QUEUES: Final = (
    "SELECT r.name, n.name, q.realm, q.queue, q.last, q.paused, q.generation, q.dead_generation FROM queue_names n"
    " JOIN queues q USING (realm, queue) JOIN realms r ON r.id = n.realm ORDER BY n.realm, n.name"
)
_MESSAGE: Final = "number, at_ms, due_ms, expires_ms, priority, deliveries, ordering_key, frame"
_OF_QUEUE: Final = "WHERE realm = ? AND queue = ? AND generation = ? ORDER BY number"
_KEYS: Final = "SELECT key, place, digest FROM keys WHERE realm = ? AND owner = ? ORDER BY key"
_LAST_VALUE: Final = "(SELECT name FROM realms WHERE id = realm), channel, at_ms, expires_ms, frame"
_SESSIONS: Final = "SELECT id, ends_ms, dialect, realm, user, device FROM sessions ORDER BY id"
_OF_SESSION: Final = (
    "JOIN (SELECT place, frame AS wanted FROM session_messages WHERE session = ?) ON id = wanted ORDER BY place"
)
_LAST_SEEN: Final = "SELECT r.name, u.user, u.seen_ms FROM users u JOIN realms r ON r.id = u.realm"
_CHECKED: Final = {table.name: table for table in TABLES}
_SIZE: Final = (
    f"SELECT (SELECT total(bytes + kept * {ROW_BYTES // 4} + retained_bytes + {ROW_BYTES}) FROM channels)"
    f" + (SELECT total(waiting_bytes + dead_bytes) FROM queues) + (SELECT count(*) * {ROW_BYTES // 2} FROM keys)"
    " + (SELECT total(length(frame)) FROM last_values) + (SELECT total(length(frame)) FROM session_frames)"
)


class StoreRecords:
    """A consistent snapshot of the store at ``path``, which may be in use. All methods raise ``sqlite3.Error``.

    The same data always yields the same records in the same order, which lets an import resume. SQLite cannot reset the
    store's WAL until ``close`` is called.
    """

    def __init__(self, path: str, *, in_use: bool = True, with_webhooks: bool = False) -> None:
        self._with_webhooks = with_webhooks
        self.path = path
        self._connection = connect(path, CACHE_BYTES, readonly=True, without_log=not in_use)
        try:
            self._connection.execute("BEGIN")
            self.queue_floor = self.counter("floor")  # the first read starts the snapshot
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """End the snapshot."""
        self._connection.close()

    def counter(self, name: str) -> int:
        """Return one of the store's counters, or 0 if it is not set."""
        row = self._connection.execute("SELECT value FROM counters WHERE name = ?", (name,)).fetchone()
        return 0 if row is None else int(row[0])

    def last_seen_times(self) -> list[tuple[str, str, int]]:
        """Return each user's realm, name, and last-seen time in milliseconds."""
        return self._connection.execute(_LAST_SEEN).fetchall()

    def size(self) -> int:
        """Estimate the encoded size of all records, in bytes."""
        return int(self._connection.execute(_SIZE).fetchone()[0])

    def histories_and_queues(self) -> Iterator[SlotRecord]:
        """Yield the histories and queues, each followed by its idempotency keys."""
        yield from self._read_histories()
        yield from self._read_queues(lambda name: self._with_webhooks or not name.startswith(LOCAL_QUEUES))

    def outboxes_and_last_seen_times(self) -> Iterator[OutboxRecord | LastSeenRecord]:
        """Yield what a node keeps in its own store even in a cluster."""
        for record in self._read_queues(lambda name: name.startswith(LOCAL_QUEUES)):
            if isinstance(record, QueueRecord) and record.rows:
                yield OutboxRecord(record.realm, record.name, record.rows)
        yield from map(LastSeenRecord, _split_by_size(self._connection.execute(_LAST_SEEN), lambda row: len(row[1])))

    def last_values_and_sessions(self) -> Iterator[SlotRecord]:
        """Yield the last values of channels without history, and the persistent sessions."""
        yield from starmap(LastValueRecord, self._read_verified("last_values", _LAST_VALUE, "ORDER BY realm, channel"))
        yield from self._read_sessions()

    def _read_histories(self) -> Iterator[SlotRecord]:
        execute = self._connection.execute
        for realm, name, realm_id, channel, epoch, last, used_ms, *retention in execute(_CHANNELS):
            channel_fields = realm, name, epoch, (retention[0], retention[1], retention[2]), used_ms
            for part in _split_by_size(self._read_publications(realm_id, channel), lambda row: len(row.frame)):
                yield HistoryRecord(*channel_fields, part)

            retained = next(self._read_verified("retained", _PUBLICATION, _OF_CHANNEL, realm_id, channel), None)
            yield HistoryRecord(*channel_fields, [], last, None if retained is None else PublicationRow(*retained))
            yield from self._read_keys(realm, name, (realm_id, channel), of_queue=False)

    def _read_publications(self, realm: int, channel: int) -> Iterator[PublicationRow]:
        rows = self._read_verified("publications", f"{_PUBLICATION}, more", _OF_CHANNEL, realm, channel)
        for last, at_ms, expires_ms, packed, more in rows:
            for offset, frame in enumerate(unpack(packed, more), last - more):
                yield PublicationRow(offset, at_ms, expires_ms, frame)

    def _read_queues(self, is_wanted: Callable[[str], bool]) -> Iterator[SlotRecord]:
        execute = self._connection.execute
        last_error = last_errors.OF_MESSAGE if last_errors.has_table(self._connection) else "''"
        waiting_columns = f"{_MESSAGE}, NULL, {last_error}"
        for realm, name, realm_id, queue, last, paused, generation, dead_generation in execute(_QUEUES):
            if not is_wanted(name):
                continue

            waiting = self._read_verified("messages", waiting_columns, f"m {_OF_QUEUE}", realm_id, queue, generation)
            dead = self._read_verified("dead", f"{_MESSAGE}, reason", _OF_QUEUE, realm_id, queue, dead_generation)
            rows = heapq.merge(starmap(MessageRow, waiting), starmap(MessageRow, dead), key=attrgetter("number"))
            for part in _split_by_size(
                rows, lambda row: len(row.frame) + len(row.ordering_key) + len(row.reason or row.last_error)
            ):
                yield QueueRecord(realm, name, bool(paused), part)
            yield QueueRecord(realm, name, bool(paused), [], last)
            yield from self._read_keys(realm, name, (realm_id, queue), of_queue=True)

    def _read_keys(self, realm: str, name: str, owner: tuple[int, int], *, of_queue: bool) -> Iterator[SlotRecord]:
        for part in _split_by_size(self._connection.execute(_KEYS, owner), lambda row: len(row[0])):
            yield IdempotencyRecord(realm, name, of_queue, part)

    def _read_sessions(self) -> Iterator[SlotRecord]:
        execute = self._connection.execute
        for number, ends_ms, dialect, realm, user, device in execute(_SESSIONS):
            if dialect == _REDO_RECORD:
                continue  # Only a node that runs on this file can replay it.
            owner = dialect, realm, user, device
            state = dict(self._read_verified("session_parts", "part, value", "WHERE session = ? ORDER BY part", number))
            yield SessionRecord(number, owner, ends_ms, state, [])

            messages = self._read_verified("session_frames", "place, frame", _OF_SESSION, number)
            for part in _split_by_size(messages, lambda row: len(row[1])):
                yield SessionRecord(number, owner, ends_ms, None, part)

    def _read_verified(self, table: str, columns: str, clauses: str, *parameters: int) -> Iterator[Any]:
        """Yield ``columns`` of the selected rows.

        Their checksums are verified, so that corrupt data is never backed up.
        """
        checked = _CHECKED[table]
        checked_columns = f"checksum, {checked.message}, {checked.text}, {checked.numbers}"
        checked_count = len(checked_columns.split(","))
        for row in self._connection.execute(f"SELECT {checked_columns}, {columns} FROM {table} {clauses}", parameters):
            stored_checksum, message, text, *numbers = row[:checked_count]
            if not is_intact(stored_checksum, message, sum(numbers), text):
                raise ChecksumMismatch(f"a row of {table} in {self.path}")
            yield row[checked_count:]


def _split_by_size[T](rows: Iterable[T], size_of: Callable[[T], int]) -> Iterator[list[T]]:
    """Group rows into lists of at most ``PART_BYTES``. A larger row gets a list of its own."""
    part: list[T] = []
    total = 0
    for row in rows:
        size = size_of(row) + ROW_BYTES
        if part and total + size > PART_BYTES:
            yield part
            part = []
            total = 0
        part.append(row)
        total += size
    if part:
        yield part
