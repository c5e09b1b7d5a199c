"""Stores persistent sessions in SQLite, with their state and their undelivered messages.

A session's state is divided into named *parts*, which can be updated separately.

A message queued for many sessions is stored once, in ``session_frames``, with a reference count.
"""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from zope.interface import implementer

from relay.errors import Full, RelayError
from relay.interfaces import ISessionStore
from relay.interfaces.records import SessionChange, StoredSession
from relay.store.quota import OVERHEAD_BYTES
from relay.store.sqlite.bulk_statements import BulkStatement
from relay.store.sqlite.checksums import ChecksumMismatch, checksum, is_intact
from relay.store.sqlite.ops import CallOp

if TYPE_CHECKING:
    from relay.store.sqlite.store import SqliteStore
    from relay.store.sqlite.writer import SqliteWriter

_PARTS: Final = BulkStatement("REPLACE INTO session_parts VALUES {rows}", 4)
_FRAMES: Final = BulkStatement("INSERT INTO session_frames VALUES {rows}", 4)
_MESSAGES: Final = BulkStatement("REPLACE INTO session_messages VALUES {rows}", 3)
_RELEASE_FRAMES: Final = (
    "UPDATE session_frames SET refs = refs - 1 WHERE id IN"
    " (SELECT frame FROM session_messages WHERE session = ?1 AND place <= ?2)"
)
_DONE: Final = "DELETE FROM session_messages WHERE session = ?1 AND place <= ?2"
_DELETE_UNREFERENCED: Final = "DELETE FROM session_frames WHERE refs <= 0"
_LAST: Final = (1 << 63) - 1


@implementer(ISessionStore)
class SqliteSessions:
    """The SQLite implementation of ``ISessionStore``."""

    def __init__(self, store: SqliteStore) -> None:
        self._store = store
        self._found: Sequence[StoredSession] = ()
        self._frames = 0

    def open(self, connection: sqlite3.Connection) -> None:
        """Load all stored sessions. Raises ``sqlite3.Error``."""
        parts: defaultdict[int, dict[str, bytes]] = defaultdict(dict)
        query = "SELECT session, part, value, checksum FROM session_parts"
        for number, part, value, stored in connection.execute(query):
            parts[number][part] = verified(stored, value, number, part)
        query = "SELECT id, frame, checksum FROM session_frames"
        frames = {number: verified(stored, frame, number) for number, frame, stored in connection.execute(query)}
        messages: defaultdict[int, list[tuple[int, bytes]]] = defaultdict(list)
        rows = connection.execute("SELECT session, place, frame FROM session_messages ORDER BY session, place")
        for number, position, frame in rows:
            messages[number].append((position, frames[frame]))
        found = connection.execute("SELECT id, dialect, realm, user, device, ends_ms FROM sessions ORDER BY id")
        self._found = [
            StoredSession(number, dialect, realm, user, device, ends_ms, parts[number], messages[number])
            for number, dialect, realm, user, device, ends_ms in found
        ]
        self._frames = max(frames, default=0)

    def take(self) -> Sequence[StoredSession]:
        """Return the sessions loaded by ``open``, and drop the reference to them."""
        found, self._found = self._found, ()
        return found

    def change(self, batch: Sequence[SessionChange], done: Callable[[RelayError | None], None]) -> None:
        """Write a batch of session changes, then call ``done`` with None or an error."""
        frames: dict[int, tuple[int, bytes]] = {}
        for change in batch:
            for _, frame in change.messages:
                if id(frame) not in frames:
                    self._frames += 1
                    frames[id(frame)] = self._frames, frame
        op = CallOp(lambda writer: write(writer, batch, frames), done)
        op.size = sum(len(frame) + OVERHEAD_BYTES for _, frame in frames.values()) + OVERHEAD_BYTES * len(batch)
        op.messages = max(1, len(batch))
        self._store.submit(op)


def verified(stored: int, data: bytes, number: int, part: str = "") -> bytes:
    """Return a session's part or frame if it matches its ``stored`` checksum. Raises ``ChecksumMismatch``."""
    if not is_intact(stored, data, number, part):
        raise ChecksumMismatch("a stored session")
    return data


def write(
    writer: SqliteWriter, batch: Sequence[SessionChange], frames: dict[int, tuple[int, bytes]]
) -> RelayError | None:
    """Apply session changes in the current transaction. If the store is full, apply only the deletions.

    Args:
        frames: The encoded messages that ``batch`` adds, as ``{id(frame): (row_id, frame)}``. ``row_id`` identifies the
            frame in the table ``session_frames``.
    """
    connection = writer.connection
    execute = connection.execute
    size = sum(len(frame) + OVERHEAD_BYTES for _, frame in frames.values())
    size += sum(len(value) for change in batch for value in change.parts.values())
    refused = writer.room.refuses(size) if size else ""
    if not refused:
        writer.room.bytes -= size
    refs: defaultdict[int, int] = defaultdict(int)
    parts: list[tuple[int, str, bytes, int]] = []
    messages: list[tuple[int, int, int]] = []
    for change in batch:
        number = change.number
        if change.ended or (change.owner is not None and not refused):
            execute(_RELEASE_FRAMES, (number, _LAST))
            execute(_DONE, (number, _LAST))
            execute("DELETE FROM session_parts WHERE session = ?", (number,))
            execute("DELETE FROM sessions WHERE id = ?", (number,))
        if change.ended:
            continue
        if change.done:
            execute(_RELEASE_FRAMES, (number, change.done))
            execute(_DONE, (number, change.done))
        if refused:
            continue
        if change.owner is not None:
            execute("REPLACE INTO sessions VALUES (?, ?, ?, ?, ?, ?)", (number, *change.owner, change.ends_ms))
        else:
            execute("UPDATE sessions SET ends_ms = ?2 WHERE id = ?1 AND ends_ms <> ?2", (number, change.ends_ms))
        for part, value in change.parts.items():
            if value:
                parts.append((number, part, value, checksum(value, number, part)))
            else:
                execute("DELETE FROM session_parts WHERE session = ? AND part = ?", (number, part))
        for position, frame in change.messages:
            found = frames[id(frame)][0]
            refs[found] += 1
            messages.append((number, position, found))
    _PARTS.run(connection, parts)
    referenced = [(number, frame) for number, frame in frames.values() if refs[number]]
    _FRAMES.run(connection, [(number, refs[number], frame, checksum(frame, number)) for number, frame in referenced])
    _MESSAGES.run(connection, messages)
    execute(_DELETE_UNREFERENCED)
    return Full(refused) if refused else None
