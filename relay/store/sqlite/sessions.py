"""Stores persistent sessions in SQLite, with their state and their undelivered messages.

A session's state is divided into named *parts*, which can be updated separately.

A message queued for many sessions is stored once, in ``session_frames``, with a reference count.
"""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Final

from msgspec import structs
from zope.interface import implementer

from relay.errors import Full, RelayError
from relay.interfaces import ISessionStore
from relay.interfaces.records import HistoryAppend, SessionChange, StoredSession, _RedoWrite
from relay.store.quota import OVERHEAD_BYTES
from relay.store.sqlite.bulk_statements import BulkStatement
from relay.store.sqlite.checksums import ChecksumMismatch, checksum, is_intact, is_row_intact
from relay.store.sqlite.ops import AppendOp, CallOp

if TYPE_CHECKING:
    from relay.store.sqlite.store import SqliteStore
    from relay.store.sqlite.writer import SqliteWriter

_WRITE_PARTS: Final = BulkStatement("REPLACE INTO session_parts VALUES {rows}", 4)
_WRITE_FRAMES: Final = BulkStatement("INSERT INTO session_frames VALUES {rows}", 4)
_WRITE_MESSAGES: Final = BulkStatement("REPLACE INTO session_messages VALUES {rows}", 3)
_DELIVERED: Final = (
    "(VALUES {rows}) AS done CROSS JOIN session_messages ON session = done.column1 AND place <= done.column2"
)
"""The messages up to each session's position. CROSS JOIN keeps SQLite from scanning all messages instead."""
_RELEASE_FRAMES: Final = BulkStatement(
    "UPDATE OR ROLLBACK session_frames SET refs = refs - released.count FROM"
    f" (SELECT frame AS id, count(*) AS count FROM {_DELIVERED} GROUP BY frame) AS released"
    " WHERE session_frames.id = released.id",
    2,
)
_DELETE_MESSAGES: Final = BulkStatement(
    f"DELETE FROM session_messages WHERE (session, place) IN (SELECT session, place FROM {_DELIVERED})", 2
)
_WRITE_ENDS: Final = BulkStatement(
    "UPDATE OR ROLLBACK sessions SET ends_ms = new.column2 FROM (VALUES {rows}) AS new"
    " WHERE id = new.column1 AND ends_ms <> new.column2",
    2,
)
_DELETE_UNREFERENCED: Final = "DELETE FROM session_frames WHERE refs <= 0"
_READ_MESSAGES: Final = (
    "SELECT place, CAST(frames.frame AS BLOB) FROM session_messages AS messages JOIN session_frames AS frames"
    " ON frames.id = messages.frame WHERE session = ? ORDER BY place"
)
_FIND_MISSING_FRAME: Final = "SELECT session FROM session_messages WHERE frame NOT IN (SELECT id FROM session_frames)"
_POSITION_MAX: Final = (1 << 63) - 1


@implementer(ISessionStore)
class SqliteSessions:
    """The SQLite implementation of ``ISessionStore``."""

    def __init__(self, store: SqliteStore) -> None:
        self._store = store
        self._loaded: Sequence[StoredSession] = ()
        self._last_frame_id = 0
        self.plan_redo: Callable[[Sequence[HistoryAppend]], _RedoWrite | None] = lambda batch: None
        """Returns what to write together with a batch of publications (see ``relay.core.sessions.stored.redo_log``)."""

    def open(self, connection: sqlite3.Connection) -> None:
        """Load the stored sessions, and verify their messages without keeping them. Raises ``sqlite3.Error``.

        A session with a damaged part or message is skipped as a whole, so that its client learns of the loss.
        """
        damaged_sessions = set()
        parts: defaultdict[int, dict[str, bytes]] = defaultdict(dict)
        query = "SELECT session, part, CAST(value AS BLOB), checksum FROM session_parts"
        for number, part, value, stored in connection.execute(query):
            if is_row_intact(stored, value, (number,), part):
                parts[number][part] = value
            else:
                damaged_sessions.add(number)

        rows = connection.execute("SELECT id, CAST(frame AS BLOB), checksum FROM session_frames")
        damaged_frames = {frame_id for frame_id, frame, stored in rows if not is_intact(stored, frame, frame_id)}
        if damaged_frames:
            rows = connection.execute("SELECT session, frame FROM session_messages")
            damaged_sessions.update(number for number, frame_id in rows if frame_id in damaged_frames)
        damaged_sessions.update(number for (number,) in connection.execute(_FIND_MISSING_FRAME))

        for number in damaged_sessions:
            self._store.report_damage(ChecksumMismatch(f"stored session {number}"))

        session_rows = connection.execute("SELECT id, dialect, realm, user, device, ends_ms FROM sessions ORDER BY id")
        self._loaded = [
            StoredSession(number, dialect, realm, user, device, ends_ms, parts[number], messages=[])
            for number, dialect, realm, user, device, ends_ms in session_rows
            if number not in damaged_sessions
        ]
        self._last_frame_id = connection.execute("SELECT ifnull(max(id), 0) FROM session_frames").fetchone()[0]

    def take(self) -> Sequence[StoredSession]:
        """Return the sessions loaded by ``open``, and drop the reference to them."""
        distinct: dict[bytes, bytes] = {}
        sessions = []
        for session in self.take_one_by_one():
            messages = [(position, distinct.setdefault(frame, frame)) for position, frame in session.messages]
            sessions.append(structs.replace(session, messages=messages))
        return sessions

    def take_one_by_one(self) -> Iterator[StoredSession]:
        """Like ``take``, but read each session's messages in turn, because all of them may not fit in memory."""
        sessions = self._loaded
        self._loaded = ()
        if not sessions:
            return
        with closing(self._store.connect_reader()) as connection:
            connection.execute("PRAGMA cache_size = -2048")  # in KiB; the operating system has just cached the file
            for session in sessions:
                messages = connection.execute(_READ_MESSAGES, (session.number,)).fetchall()
                yield structs.replace(session, messages=messages)

    def change(self, batch: Sequence[SessionChange], done: Callable[[RelayError | None], None]) -> None:
        """Write a batch of session changes, then call ``done`` with None or an error."""
        frames: dict[int, tuple[int, bytes]] = {}
        for change in batch:
            for _, frame in change.messages:
                if id(frame) not in frames:
                    self._last_frame_id += 1
                    frames[id(frame)] = self._last_frame_id, frame

        op = CallOp(lambda writer: write(writer, batch, frames), done)
        op.size = sum(len(frame) + OVERHEAD_BYTES for _, frame in frames.values()) + OVERHEAD_BYTES * len(batch)
        op.message_count = max(1, len(batch))
        self._store.submit(op)


class AppendWithRedoOp(AppendOp):
    """Appends publications, and writes their redo record in the same transaction."""

    __slots__ = ("_redo",)

    def __init__(
        self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None], redo: _RedoWrite
    ) -> None:
        super().__init__(batch, done)
        self._redo = redo

    def write(self, writer: SqliteWriter) -> None:
        super().write(writer)
        changes = self._redo.build()
        # A store that is too full for the record keeps the publications all the same.
        if changes and write(writer, changes, frames={}) is None:
            writer.logged_bytes += self.size

    def complete(self) -> None:
        try:
            super().complete()
        finally:
            self._redo.on_reported()


def require_intact(stored: int, data: bytes, number: int, part: str = "") -> bytes:
    """Return a session's part or frame if it matches its ``stored`` checksum. Raises ``ChecksumMismatch``."""
    if not is_intact(stored, data, number, part):
        raise ChecksumMismatch("a stored session")
    return data


def write(
    writer: SqliteWriter, batch: Sequence[SessionChange], frames: dict[int, tuple[int, bytes]]
) -> RelayError | None:
    """Apply session changes in the current transaction. If the store is full, apply only the deletions.

    Args:
        batch: The changes, at most one for each session.
        frames: The encoded messages that ``batch`` adds, as ``{id(frame): (row_id, frame)}``. ``row_id`` identifies the
            frame in the table ``session_frames``.
    """
    connection = writer.connection
    execute = connection.execute
    size = sum(len(frame) + OVERHEAD_BYTES for _, frame in frames.values())
    size += sum(len(value) for change in batch for value in change.parts.values())
    refusal = writer.free_space.refusal_for(size) if size else ""
    if not refusal:
        writer.free_space.bytes -= size

    references: defaultdict[int, int] = defaultdict(int)
    parts: list[tuple[int, str, bytes, int]] = []
    messages: list[tuple[int, int, int]] = []
    ends: list[tuple[int, int]] = []
    _apply_deletions(connection, batch, may_replace=not refusal)
    for change in batch:
        if change.ended or refusal:
            continue

        number = change.number
        if change.owner is not None:
            execute("REPLACE INTO sessions VALUES (?, ?, ?, ?, ?, ?)", (number, *change.owner, change.ends_ms))
        else:
            ends.append((number, change.ends_ms))
        for part, value in change.parts.items():
            if value:
                parts.append((number, part, value, checksum(value, number, part)))
            else:
                execute("DELETE FROM session_parts WHERE session = ? AND part = ?", (number, part))
        for position, frame in change.messages:
            frame_id = frames[id(frame)][0]
            references[frame_id] += 1
            messages.append((number, position, frame_id))

    _WRITE_ENDS.run(connection, ends)
    _WRITE_PARTS.run(connection, parts)
    referenced = [(number, frame) for number, frame in frames.values() if references[number]]
    _WRITE_FRAMES.run(
        connection, [(number, references[number], frame, checksum(frame, number)) for number, frame in referenced]
    )
    _WRITE_MESSAGES.run(connection, messages)
    execute(_DELETE_UNREFERENCED)
    return Full(refusal) if refusal else None


def _apply_deletions(connection: sqlite3.Connection, batch: Sequence[SessionChange], *, may_replace: bool) -> None:
    """Delete the sessions that have ended or are being replaced, and the messages that have been delivered."""
    delivered: list[tuple[int, int]] = []
    for change in batch:
        if change.ended or (change.owner is not None and may_replace):
            delivered.append((change.number, _POSITION_MAX))
            connection.execute("DELETE FROM session_parts WHERE session = ?", (change.number,))
            connection.execute("DELETE FROM sessions WHERE id = ?", (change.number,))
        elif change.done:
            delivered.append((change.number, change.done))

    _RELEASE_FRAMES.run(connection, delivered)
    _DELETE_MESSAGES.run(connection, delivered)
