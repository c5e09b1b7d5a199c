"""Moves the messages of offline sessions from memory to a temporary file, and back.

A spilled message leaves a ``SpilledMessage`` in the resume buffer, so frame numbers and ``unacked_bytes`` do not
change. Code that reads the buffer of a disconnected session must call ``Session.load_spilled`` first.

The file only extends this process's memory: durability is still the job of the session store, wherever that is. The
file has no name and is never synced, so it is accessed synchronously and disappears with the process.
"""

from __future__ import annotations

import pickle
import sqlite3
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from relay.util import platforms
from relay.util.proportional_size import with_holder_counts
from relay.wire import kinds
from relay.wire.message import Message

CHUNK_BYTES: Final = 65_536
CHUNK_MESSAGES_MAX: Final = 256
HOLDERS_MAX: Final = 16
"""A message with more holders stays in memory, because each would write and later load a copy of its own."""
_LIVE_FIELDS: Final = frozenset((kinds.AUDIENCE, kinds.FOLLOWED))
"""The fields that hold a function or a trace in progress, which cannot be written to a file."""


class SpillFile:
    """Stores lists of messages. The file is created in ``directory`` on first use."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._connection: sqlite3.Connection | None = None
        self.unused_rows: list[int] = []
        """The rows whose space the next write may reuse."""

    def write(self, messages: list[Message]) -> SpilledChunk:
        """Store ``messages``. Raises ``OSError`` or ``sqlite3.Error``."""
        connection = self._connect()
        while self.unused_rows:
            connection.execute("DELETE FROM chunks WHERE rowid = ?", (self.unused_rows.pop(),))
        # Unlike the wire encoding, pickle preserves the server's internal fields. Only this process can write the file.
        row = connection.execute("INSERT INTO chunks VALUES (?)", (pickle.dumps(messages),)).lastrowid
        assert row is not None
        return SpilledChunk(self, row)

    def read(self, row: int) -> list[Message]:
        """Return the messages of one ``write``."""
        (data,) = self._connect().execute("SELECT messages FROM chunks WHERE rowid = ?", (row,)).fetchone()
        messages: list[Message] = pickle.loads(data)
        return messages

    def _connect(self) -> sqlite3.Connection:
        if self._connection is None:
            with platforms.temporary_database_name(self._directory, "spill-") as name:
                connection = sqlite3.connect(name, isolation_level=None)
                connection.executescript(
                    "PRAGMA journal_mode = MEMORY; PRAGMA synchronous = OFF; PRAGMA locking_mode = EXCLUSIVE;"
                    " CREATE TABLE chunks (messages BLOB)"
                )
            self._connection = connection
        return self._connection


class SpilledChunk:
    """Owns one row of the file, which is released once no resume buffer refers to it."""

    __slots__ = ("file", "row")

    def __init__(self, file: SpillFile, row: int) -> None:
        self.file = file
        self.row = row

    def __del__(self) -> None:
        self.file.unused_rows.append(self.row)


class SpilledMessage(Message, kw_only=True):
    """Takes the place of each message of ``chunk``, in order."""

    chunk: SpilledChunk


def spill_range(buffer: deque[Message], start: int, stop: int, file: SpillFile) -> None:
    """Spill the messages ``buffer[start:stop]``. If ``SpillFile.write`` fails, the buffer is unchanged."""
    newest = list(islice(reversed(buffer), len(buffer) - start))
    newest.reverse()
    for indexes in _chunk_indexes(islice(newest, stop - start)):
        chunk = file.write([newest[index] for index in indexes])
        placeholder = SpilledMessage(kinds.REPLY, chunk=chunk)
        for index in indexes:
            newest[index] = placeholder

    for _ in newest:
        buffer.pop()
    buffer.extend(newest)


def _chunk_indexes(messages: Iterable[Message]) -> Iterator[list[int]]:
    """Select the messages to spill, and yield their indexes chunk by chunk."""
    indexes: list[int] = []
    size = 0
    for index, (message, holders) in enumerate(with_holder_counts(messages)):
        if message.kind != kinds.EVENT or holders > HOLDERS_MAX or not _LIVE_FIELDS.isdisjoint(message.fields or ()):
            continue
        indexes.append(index)
        size += len(message.body)
        if size >= CHUNK_BYTES or len(indexes) >= CHUNK_MESSAGES_MAX:
            yield indexes
            indexes = []
            size = 0
    if indexes:
        yield indexes


def pop_oldest(buffer: deque[Message]) -> Message:
    """Remove and return the first message of ``buffer``. If it is spilled, its whole chunk returns to memory."""
    placeholder = buffer[0]
    if isinstance(placeholder, SpilledMessage):
        loaded = []
        for message in placeholder.chunk.file.read(placeholder.chunk.row):
            while buffer[0] is not placeholder:
                loaded.append(buffer.popleft())
            buffer.popleft()
            loaded.append(message)
        buffer.extendleft(reversed(loaded))
    return buffer.popleft()
