"""Iterates over the publications and queue messages in a store, which may belong to a running node.

Rows are read in pages, and no transaction stays open between pages, so the output is not a consistent snapshot. This is
deliberate. A single transaction would stay open for a long time if the output were consumed slowly. SQLite would be
unable to reset its WAL during that time, so the WAL would grow with every write.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from typing import Any, Final

from relay.store.quota import READ_BYTES_MAX
from relay.store.sqlite.packing import read_as_packed, unpack

ROWS_MAX: Final = 1000
"""Maximum names or messages per page. A page also ends after about ``READ_BYTES_MAX`` bytes of frames."""

Row = dict[str, Any]

_CHANNELS: Final = (
    "SELECT n.name, c.channel, c.epoch FROM channel_names n JOIN channels c USING (realm, channel)"
    " WHERE n.realm = ?1 AND n.name > ?2 AND (?3 IS NULL OR n.name = ?3) ORDER BY n.name LIMIT ?4"
)
_QUEUES: Final = (
    "SELECT n.name, q.queue, q.{generation} FROM queue_names n JOIN queues q USING (realm, queue)"
    " WHERE n.realm = ?1 AND n.name > ?2 AND (?3 IS NULL OR n.name = ?3) ORDER BY n.name LIMIT ?4"
)
_PUBLICATIONS: Final = (
    "SELECT offset, more, at_ms, expires_ms, frame FROM publications WHERE realm = ? AND channel = ? AND offset > ?"
    " ORDER BY offset LIMIT ?"
)
_MESSAGES: Final = (
    "SELECT number, at_ms, due_ms, expires_ms, priority, deliveries, ordering_key, frame, {reason} FROM {table}"
    " WHERE realm = ? AND queue = ? AND generation = ? AND number > ? ORDER BY number LIMIT ?"
)
_PUBLICATION_FIELDS: Final = ("realm", "channel", "offset", "epoch", "at_ms", "expires_ms", "frame")
_MESSAGE_FIELDS: Final = (
    "realm",
    "queue",
    "number",
    "at_ms",
    "due_ms",
    "expires_ms",
    "priority",
    "deliveries",
    "ordering_key",
    "frame",
    "reason",
)


def publications(connection: sqlite3.Connection, realm: str | None, channel: str | None) -> Iterator[Row]:
    """Yield publications in order of realm, channel and offset, optionally filtered by realm or channel."""
    read_as_packed(connection)
    for realm_name, realm_number, name, number, epoch in _iter_owners(connection, _CHANNELS, realm, channel):
        for last, more, *times, packed in _iter_rows(connection, _PUBLICATIONS, (realm_number, number)):
            for offset, frame in enumerate(unpack(packed, more), last - more):
                yield dict(zip(_PUBLICATION_FIELDS, (realm_name, name, offset, epoch, *times, frame), strict=True))


def messages(connection: sqlite3.Connection, realm: str | None, queue: str | None, *, dead: bool) -> Iterator[Row]:
    """Yield waiting messages, or dead letters, in order of realm, queue and number."""
    if dead:
        queues_sql = _QUEUES.format(generation="dead_generation")
        sql = _MESSAGES.format(table="dead", reason="reason")
    else:
        queues_sql = _QUEUES.format(generation="generation")
        sql = _MESSAGES.format(table="messages", reason="''")

    for realm_name, realm_number, name, number, generation in _iter_owners(connection, queues_sql, realm, queue):
        for row in _iter_rows(connection, sql, (realm_number, number, generation)):
            yield {**dict(zip(_MESSAGE_FIELDS, (realm_name, name, *row), strict=True)), "dead": dead}


def _iter_owners(
    connection: sqlite3.Connection, sql: str, realm: str | None, name: str | None
) -> Iterator[tuple[str, int, str, int, Any]]:
    """Yield (realm name, realm number, name, number, epoch or generation) for each channel or queue."""
    realms = connection.execute("SELECT name, id FROM realms WHERE ?1 IS NULL OR name = ?1 ORDER BY name", (realm,))
    for realm_name, realm_number in realms.fetchall():
        after = ""
        while rows := connection.execute(sql, (realm_number, after, name, ROWS_MAX)).fetchall():
            for row in rows:
                yield realm_name, realm_number, *row
            after = rows[-1][0]


def _iter_rows(connection: sqlite3.Connection, sql: str, owner: tuple[int, ...]) -> Iterator[tuple[Any, ...]]:
    """Yield the rows of the channel or queue ``owner``, a page at a time, in the order of their first column."""
    after = -1
    while page := _read_page(connection.execute(sql, (*owner, after, ROWS_MAX))):
        yield from page
        after = page[-1][0]


def _read_page(cursor: sqlite3.Cursor) -> list[tuple[Any, ...]]:
    rows = []
    size = 0
    for row in cursor:
        rows.append(row)
        size += sum(len(value) for value in row if isinstance(value, bytes))
        if size >= READ_BYTES_MAX:
            break
    cursor.close()  # end the read transaction before the page is consumed
    return rows
