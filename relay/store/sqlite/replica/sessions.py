"""Stores persistent sessions in a Raft replica, and records which node holds each of them.

A session's *holder* is the process that serves it. A node that restarts counts as a different holder. Only the holder
may change the session. Each device has at most one session.

The change that creates a session also deletes any earlier session of the same device. A later change is applied only if
the node that proposed it is still the holder. Otherwise that node is told that it has lost the session. The
``AdoptSessions`` command assigns a new holder, provided that the current holder is the one that the command expects.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from relay.errors import RelayError
from relay.interfaces.records import _GENERATION_PART, OwnedSession, SessionChange, StoredSession
from relay.interfaces.slot_commands import AdoptSessions, SessionRow, UpdateSessions
from relay.store.sqlite.ops import CallOp
from relay.store.sqlite.reader import ReadOp
from relay.store.sqlite.sessions import require_intact, write

if TYPE_CHECKING:
    from relay.store.sqlite.store import SqliteStore
    from relay.store.sqlite.writer import SqliteWriter

TABLES: Final = (
    "CREATE TABLE IF NOT EXISTS session_holders (session INTEGER PRIMARY KEY, holder TEXT NOT NULL)",
    "CREATE INDEX IF NOT EXISTS session_holders_holder ON session_holders (holder)",
    "CREATE INDEX IF NOT EXISTS sessions_device ON sessions (device, user, realm)",
)
_HELD: Final = "SELECT 1 FROM session_holders WHERE session = ? AND holder = ?"
_DELETE_HOLDER: Final = "DELETE FROM session_holders WHERE session = ?"
_OF_DEVICE: Final = (
    "SELECT id, holder, dialect FROM sessions JOIN session_holders ON session = id"
    " WHERE realm = ? AND user = ? AND device = ?"
)
_LATER_GENERATION: Final = (
    "SELECT 1 FROM sessions JOIN session_parts ON session = sessions.id"
    " WHERE realm = ? AND user = ? AND device = ? AND part = ? AND CAST(value AS INTEGER) > ?"
)
_HOLDERS: Final = (
    "WITH RECURSIVE found(holder) AS (SELECT min(holder) FROM session_holders UNION ALL"
    " SELECT (SELECT min(holder) FROM session_holders WHERE holder > found.holder) FROM found WHERE holder NOTNULL)"
    " SELECT holder FROM found WHERE holder NOTNULL"
)
"""Lists the distinct session holders. The query does one index lookup per holder instead of scanning every session."""
_SESSION: Final = (
    "SELECT dialect, realm, user, device, ends_ms FROM sessions JOIN session_holders ON session = id"
    " WHERE id = ? AND holder = ?"
)
_MESSAGES: Final = (
    "SELECT place, f.checksum, f.frame, f.id FROM session_messages m JOIN session_frames f ON f.id = m.frame"
    " WHERE session = ? ORDER BY place"
)


def change(writer: SqliteWriter, command: UpdateSessions) -> list[int]:
    """Apply session changes in the current transaction. Return the sessions that the proposing node no longer holds.

    A command has at most one row per session.
    """
    execute = writer.connection.execute
    last_frame_id = execute("SELECT ifnull(max(id), 0) FROM session_frames").fetchone()[0]
    frames = {id(frame): (last_frame_id + index, frame) for index, frame in enumerate(command.frames, 1)}

    changes: dict[int, SessionChange] = {}
    lost_sessions = []
    for row in command.rows:
        if row.first and row.owner is not None:
            if _is_outdated(writer.connection, row):
                lost_sessions.append(row.number)
                continue
            _, realm, user, device = row.owner
            if device:
                for number, *_ in execute(_OF_DEVICE, (realm, user, device)).fetchall():
                    changes[number] = SessionChange(number, ended=True)
                    execute(_DELETE_HOLDER, (number,))
            execute("REPLACE INTO session_holders VALUES (?, ?)", (row.number, command.holder))
            # Write it now, because a later row may refer to the same device.
            execute("REPLACE INTO sessions VALUES (?, ?, ?, ?, ?, ?)", (row.number, *row.owner, row.ends_ms))
        elif execute(_HELD, (row.number, command.holder)).fetchone() is None:
            lost_sessions.append(row.number)
            continue
        elif row.ended:
            execute(_DELETE_HOLDER, (row.number,))

        messages = [
            (position, command.frames[index]) for position, index in row.messages if index < len(command.frames)
        ]
        changes[row.number] = SessionChange(
            row.number, row.owner, row.parts, messages, row.done, row.ends_ms, row.ended
        )

    write(writer, list(changes.values()), frames)
    return lost_sessions


def _is_outdated(connection: sqlite3.Connection, row: SessionRow) -> bool:
    """Return whether the device of a session that is being created already has one of a later generation."""
    generation = row.parts.get(_GENERATION_PART)
    if not generation or row.owner is None:
        return False
    _, realm, user, device = row.owner
    parameters = realm, user, device, _GENERATION_PART, int(generation)
    return connection.execute(_LATER_GENERATION, parameters).fetchone() is not None


def adopt(writer: SqliteWriter, command: AdoptSessions) -> list[int]:
    """Reassign sessions in the current transaction, and return those whose holder changed."""
    execute = writer.connection.execute
    query = "UPDATE session_holders SET holder = ? WHERE session = ? AND holder = ?"
    adopted = []
    for number in command.numbers:
        cursor = execute(query, (command.holder, number, command.before))
        if cursor.rowcount:
            adopted.append(number)
    return adopted


class ReplicaSessions:
    """Queries for replicated sessions.

    Each method passes its result to ``done``, or an error if the store is closed. Except for ``holders``, the result
    reflects all Raft entries that were applied before the call.
    """

    def __init__(self, store: SqliteStore) -> None:
        self._store = store

    def holders(self, done: Callable[[list[str] | RelayError], None]) -> None:
        """List all session holders. This is polled every second, so it does not wait for pending writes."""
        self._read(lambda connection: [holder for (holder,) in connection.execute(_HOLDERS)], done)

    def held_by(self, holder: str, limit: int, done: Callable[[list[int] | RelayError], None]) -> None:
        """List the numbers of up to ``limit`` sessions that belong to ``holder``."""
        query = "SELECT session FROM session_holders WHERE holder = ? LIMIT ?"
        self._read_after_writes(
            lambda connection: [number for (number,) in connection.execute(query, (holder, limit))], done
        )

    def of_device(self, device: tuple[str, str, str], done: Callable[[list[OwnedSession] | RelayError], None]) -> None:
        """Find the session of a (realm, user, device), if there is one."""
        self._read_after_writes(
            lambda connection: [OwnedSession(*row) for row in connection.execute(_OF_DEVICE, device)], done
        )

    def read(
        self, numbers: Sequence[int], holder: str, done: Callable[[list[StoredSession] | RelayError], None]
    ) -> None:
        """Load those of the given sessions that belong to ``holder``."""

        def load_sessions(connection: sqlite3.Connection) -> list[StoredSession]:
            sessions = (_load_session(connection, number, holder) for number in numbers)
            return [session for session in sessions if session is not None]

        self._read_after_writes(load_sessions, done)

    def _read_after_writes(self, query: Callable[[sqlite3.Connection], object], done: Callable[[Any], None]) -> None:
        self._store.submit(CallOp(lambda writer: None, lambda _: self._read(query, done)))

    def _read(self, query: Callable[[sqlite3.Connection], object], done: Callable[[Any], None]) -> None:
        self._store.submit_read(ReadOp(lambda reader: reader.in_snapshot(query), done, lambda error: error))


def _load_session(connection: sqlite3.Connection, number: int, holder: str) -> StoredSession | None:
    row = connection.execute(_SESSION, (number, holder)).fetchone()
    if row is None:
        return None

    dialect, realm, user, device, ends_ms = row
    rows = connection.execute("SELECT part, value, checksum FROM session_parts WHERE session = ?", (number,))
    parts = {part: require_intact(stored, value, number, part) for part, value, stored in rows}
    messages = [(position, require_intact(*frame)) for position, *frame in connection.execute(_MESSAGES, (number,))]
    return StoredSession(number, dialect, realm, user, device, ends_ms, parts, messages)
