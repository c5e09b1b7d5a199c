"""Stores last values (retained messages) in SQLite, for channels that have no history.

A running node holds all last values in memory. They are written in the background and read once, when the store opens.
Channels that do have a history keep their last values in the ``retained`` table, which this module only reads.

In a cluster, last values arrive through the Raft log and are stored by ``write``. ``ReplicaLastValues`` reads them when
the node starts, and after a snapshot.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from zope.interface import implementer

from relay.errors import Full, RelayError
from relay.interfaces import ILastValues
from relay.interfaces.records import LastValue
from relay.store.quota import OVERHEAD_BYTES
from relay.store.sqlite.bulk_statements import BulkStatement
from relay.store.sqlite.checksums import ChecksumMismatch, OnDamage, checksum, is_row_intact, raise_damage
from relay.store.sqlite.ops import CallOp
from relay.store.sqlite.reader import ReadOp

if TYPE_CHECKING:
    from relay.store.sqlite.store import SqliteStore
    from relay.store.sqlite.writer import SqliteWriter

_REPLACE: Final = BulkStatement("REPLACE INTO last_values VALUES {rows}", 6)
# SQLite searches by the whole primary key only if the list has the table's own columns, with the text first.
_MATCHING: Final = (
    "SELECT l.channel, l.realm FROM (VALUES {rows}) w"
    " CROSS JOIN last_values l ON l.realm = w.column1 AND l.channel = w.column2"
)
_REMOVE: Final = BulkStatement(f"DELETE FROM last_values WHERE (channel, realm) IN ({_MATCHING})", 2)
_REMOVE_EXPIRED: Final = BulkStatement(
    f"DELETE FROM last_values WHERE (channel, realm) IN ({_MATCHING} AND l.expires_ms = w.column3)", 3
)
"""Deletes expired last values.

A row is deleted only if its expiry time matches too. This protects a newer value for the same channel that has arrived
through the Raft log.
"""
_SELECT_ONE: Final = (
    "SELECT CAST(frame AS BLOB), at_ms, expires_ms, checksum FROM last_values"
    " WHERE realm = (SELECT id FROM realms WHERE name = ?) AND channel = ?"
)
_SELECT_ALL: Final = (
    "SELECT r.name, l.channel, CAST(l.frame AS BLOB), l.at_ms, l.expires_ms, 0, '', l.checksum, 0, l.channel"
    " FROM last_values l JOIN realms r ON r.id = l.realm UNION ALL"
    " SELECT r.name, n.name, CAST(t.frame AS BLOB), t.at_ms,"
    " t.expires_ms, t.offset, c.epoch, t.checksum, t.channel, ''"
    " FROM retained t"
    " JOIN realms r ON r.id = t.realm JOIN channels c ON c.realm = t.realm AND c.channel = t.channel"
    " JOIN channel_names n ON n.realm = t.realm AND n.channel = t.channel"
)


@implementer(ILastValues)
class SqliteLastValues:
    """The SQLite implementation of ``ILastValues``."""

    def __init__(self, store: SqliteStore) -> None:
        self._store = store
        self._loaded: Sequence[LastValue] = ()

    def open(self, connection: sqlite3.Connection) -> None:
        """Load all last values. Raises ``sqlite3.Error``."""
        self._loaded = read_all(connection, self._store.report_damage)

    def take(self) -> Sequence[LastValue]:
        """Return the values loaded by ``open``, and drop the reference to them."""
        values = self._loaded
        self._loaded = ()
        return values

    def keep(self, batch: Sequence[LastValue], done: Callable[[RelayError | None], None]) -> None:
        """Store or delete a batch of last values, then call ``done`` with None or an error."""
        op = CallOp(lambda writer: write(writer, batch), done)
        op.size = sum(len(value.frame) + OVERHEAD_BYTES for value in batch)
        op.message_count = len(batch)
        self._store.submit(op)

    def refusal(self, size: int) -> str:
        """Return why the store has no room for a value of ``size`` bytes, or ""."""
        if not self._store.is_open:
            return ""
        return self._store.writer.free_space.lack_of_room(size + OVERHEAD_BYTES, owner_bytes=0, realm_bytes=0)

    def read_stored(
        self, values: Sequence[LastValue], done: Callable[[Sequence[LastValue] | RelayError], None]
    ) -> None:
        """Call ``done`` with what is stored for the channel of each of ``values``. A missing value has no frame."""

        def read(connection: sqlite3.Connection) -> list[LastValue]:
            return [_read_one(connection, value.realm, value.channel) for value in values]

        self._store.submit_read(ReadOp(lambda reader: reader.in_snapshot(read), done, lambda error: error))


class ReplicaLastValues(SqliteLastValues):
    """The last values in a Raft replica."""

    def keep(self, batch: Sequence[LastValue], done: Callable[[RelayError | None], None]) -> None:
        """Ignore ``batch``, because only the Raft log may change a replica."""
        done(None)

    def read(self, done: Callable[[Sequence[LastValue] | RelayError], None]) -> None:
        """Call ``done`` with all last values or an error, once the Raft entries applied so far have been written."""

        def on_written(_: object) -> None:
            self._store.submit_read(ReadOp(lambda reader: reader.in_snapshot(read_all), done, lambda error: error))

        self._store.submit(CallOp(lambda writer: None, on_written))


def read_all(connection: sqlite3.Connection, on_damage: OnDamage = raise_damage) -> list[LastValue]:
    """Return the last values of all channels. Raises ``sqlite3.Error``."""
    values = []
    for *columns, stored_checksum, channel_number, text in connection.execute(_SELECT_ALL):
        value = LastValue(*columns)
        numbers = channel_number, value.offset, value.at_ms, value.expires_ms
        if is_row_intact(stored_checksum, value.frame, numbers, text):
            values.append(value)
        else:
            on_damage(ChecksumMismatch(f"the last value of channel {value.channel!r}"))
    return values


def _read_one(connection: sqlite3.Connection, realm: str, channel: str) -> LastValue:
    for frame, at_ms, expires_ms, stored_checksum in connection.execute(_SELECT_ONE, (realm, channel)).fetchall():
        if is_row_intact(stored_checksum, frame, (at_ms, expires_ms), channel):
            return LastValue(realm, channel, frame, at_ms, expires_ms)
    return LastValue(realm, channel, b"", 0)


def write(writer: SqliteWriter, batch: Sequence[LastValue]) -> RelayError | None:
    """Apply a batch in the current transaction: deletions first, then new values if there is space."""
    connection = writer.connection
    row_cache = writer.row_cache
    rows = []
    deleted = []
    expired = []
    size = 0
    for value in batch:
        realm = row_cache.get_realm(value.realm, create=bool(value.frame))
        if realm is None:
            continue
        if value.frame:
            row_checksum = checksum(value.frame, value.at_ms + value.expires_ms, value.channel)
            rows.append((realm.number, value.channel, value.at_ms, value.expires_ms, value.frame, row_checksum))
            size += len(value.frame) + OVERHEAD_BYTES
        elif value.expires_ms:
            expired.append((realm.number, value.channel, value.expires_ms))
        else:
            deleted.append((realm.number, value.channel))

    _REMOVE.run(connection, deleted)
    _REMOVE_EXPIRED.run(connection, expired)

    refusal = writer.free_space.refusal_for(size) if rows else ""
    if refusal:
        return Full(refusal)
    writer.free_space.bytes -= size
    _REPLACE.run(connection, rows)
    return None
