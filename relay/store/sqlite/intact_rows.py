"""Reads a page row by row and skips the damaged rows, after the faster query in ``reader`` has met damage.

The damaged rows stay in the file until ``relay store repair`` or the usual trimming deletes them.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from contextlib import closing
from typing import Final

from relay.interfaces.records import HistoryQuery, Publication, QueueItem
from relay.store.quota import READ_BYTES_MAX
from relay.store.sqlite import last_errors
from relay.store.sqlite.checksums import is_row_intact
from relay.store.sqlite.packing import unpack

_PUBLICATIONS: Final = (
    "SELECT offset, at_ms, expires_ms, more, CAST(frame AS BLOB), checksum FROM publications"
    " WHERE realm = ?1 AND channel = ?2 AND (expires_ms = 0 OR expires_ms > ?3) AND offset > ?4 AND offset - more < ?5"
    " ORDER BY offset {order}"
)
_MESSAGES: Final = (
    "SELECT number, at_ms, due_ms, expires_ms, priority, deliveries, CAST(ordering_key AS BLOB), CAST(frame AS BLOB),"
    " CAST({reason} AS BLOB), CAST({last_error} AS BLOB), checksum FROM {table} m"
    " WHERE realm = ? AND queue = ? AND generation = ? AND number > ? AND (expires_ms = 0 OR expires_ms > ?)"
    " ORDER BY number"
)
_WAITING: Final = _MESSAGES.format(table="messages", reason="''", last_error=last_errors.OF_MESSAGE)
_DEAD: Final = _MESSAGES.format(table="dead", reason="reason", last_error="''")


def read_publications(
    connection: sqlite3.Connection, parameters: Sequence[int], query: HistoryQuery
) -> tuple[list[Publication], int]:
    """Return enough intact publications to fill a page, and the highest offset that was skipped (or 0).

    ``parameters`` are the realm's and channel's numbers, the time, and the offsets between which to read.
    """
    _, channel, _, after, before = parameters
    publications = []
    damaged_offset = 0
    bytes_left = query.bytes_max or READ_BYTES_MAX
    sql = _PUBLICATIONS.format(order="DESC" if query.backwards else "ASC")
    with closing(connection.execute(sql, parameters)) as rows:
        for last_offset, at_ms, expires_ms, more, packed, stored_checksum in rows:
            if not is_row_intact(stored_checksum, packed, (channel, last_offset, at_ms, expires_ms, more)):
                damaged_offset = max(damaged_offset, last_offset)
                continue

            frames = list(enumerate(unpack(packed, more), last_offset - more))
            if query.backwards:
                frames.reverse()
            for offset, frame in frames:
                if after < offset < before:
                    publications.append(Publication(offset, at_ms, expires_ms, frame))
                    bytes_left -= len(frame)
            if len(publications) >= query.limit or bytes_left <= 0:
                break
    return publications, damaged_offset


def read_messages(
    connection: sqlite3.Connection, parameters: Sequence[int], limit: int, *, dead: bool
) -> list[QueueItem]:
    """Return a page of a queue's intact messages or dead letters.

    ``parameters`` are the realm's and queue's numbers, the generation, the number after which to read, and the time.
    """
    _, queue, *_ = parameters
    items = []
    bytes_left = READ_BYTES_MAX
    with closing(connection.execute(_DEAD if dead else _WAITING, parameters)) as rows:
        for *numbers, encoded_key, frame, reason, last_error, stored_checksum in rows:
            key = _decode_text(encoded_key)
            if not is_row_intact(stored_checksum, frame, (queue, *numbers), key):
                continue

            columns = [*numbers, key, frame, _decode_text(reason), _decode_text(last_error)]
            items.append(QueueItem(*columns))
            bytes_left -= len(frame)
            if len(items) >= limit or bytes_left <= 0:
                break
    return items


def _decode_text(data: bytes | None) -> str:
    return (data or b"").decode(errors="replace")
