"""Copies a replica's database file to another node.

A snapshot starts with ``format u32 · index u64``, where the index is that of the last Raft entry that it covers::

    format 1   a full copy: the database file follows. Only these are sent to other nodes.
    format 2   a marker: nothing follows, because the replica's own file durably holds the state up to that index.

A node's own Raft snapshots are always markers, so its data is not stored twice.
Stored by relay 0.2: full copies as a node's own snapshots, which can still be restored.
"""

from __future__ import annotations

import glob
import os
import sqlite3
from collections.abc import Generator
from contextlib import closing, suppress
from itertools import count
from struct import Struct
from typing import Final

from relay.errors import InternalError
from relay.store.filesystem import OsFileSystem
from relay.store.sqlite.connection import connect
from relay.store.sqlite.replica.verification import verify
from relay.store.sqlite.tools.backup import copy_database
from relay.store.sqlite.tools.check import CACHE_BYTES
from relay.store.sqlite.tools.replace import remove_database
from relay.util import platforms

FULL_COPY: Final = 1
MARKER: Final = 2
HEADER: Final = Struct("<IQ")
CHUNK_BYTES: Final = 131_072
COPY_SUFFIX: Final = ".copy"
RECEIVED_SUFFIX: Final = ".received"

_file_numbers = count()


def read_header(data: bytes) -> tuple[int, int]:
    """Return the format and index at the start of a snapshot. Raises ``InternalError``."""
    if len(data) < HEADER.size:
        raise InternalError("the snapshot's header is truncated")
    kind, index = HEADER.unpack_from(data)
    if kind not in (FULL_COPY, MARKER):
        raise InternalError(f"snapshot format {kind} is from a newer relay; this one supports up to {MARKER}")
    return kind, index


def received_path(path: str, index: int) -> str:
    """Return the name under which a complete copy waits to replace the database at ``path``."""
    return f"{path}{RECEIVED_SUFFIX}-{index}"


def remove_leftovers(path: str) -> None:
    """Delete the copies that an earlier process was sending or receiving."""
    for suffix in (COPY_SUFFIX, RECEIVED_SUFFIX):
        for leftover in glob.glob(f"{glob.escape(path + suffix)}*"):
            os.unlink(leftover)


def sync_log(path: str) -> None:
    """Make the commits to the database at ``path`` durable. SQLite syncs the main file itself, at checkpoints."""
    with suppress(FileNotFoundError), open(path + "-wal", "rb") as log:
        platforms.sync_file(log.fileno())
    OsFileSystem().sync_directory(os.path.dirname(path))


def make_copy(path: str) -> str:
    """Copy the database at ``path`` to a temporary file, and return its name."""
    target = f"{path}{COPY_SUFFIX}-{next(_file_numbers)}"
    with closing(connect(path, 0, readonly=True)) as source:
        copy_database(source, target, lambda: None)
    return target


def read_copy(path: str, index: int) -> Generator[bytes]:
    """Verify the result of ``make_copy``, yield it as a snapshot, and delete it. Raises ``sqlite3.Error``.

    Args:
        index: The index of a Raft log entry. The copy must include every command up to that entry.
    """
    try:
        with closing(connect(path, CACHE_BYTES)) as connection:
            verify(connection)
            connection.execute("PRAGMA synchronous = OFF")
            connection.execute("PRAGMA journal_mode = OFF")
            connection.execute("UPDATE log_place SET applied = max(applied, ?)", (index,))
            index = read_applied_index(connection)

        yield HEADER.pack(FULL_COPY, index)
        with open(path, "rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                yield chunk
    finally:
        remove_database(path)


def read_applied_index(connection: sqlite3.Connection) -> int:
    """Return the index of the last Raft entry in a replica's database."""
    applied: int = connection.execute("SELECT applied FROM log_place").fetchone()[0]
    return applied


class IncomingCopy:
    """Writes a full copy next to the database at ``path``. Finish with ``commit`` or ``abort``. All methods block."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._header = b""
        self._temporary_path = f"{path}{RECEIVED_SUFFIX}.{next(_file_numbers)}"
        descriptor = os.open(self._temporary_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        self._file = open(descriptor, "wb")  # noqa: SIM115

    def write(self, chunk: bytes) -> None:
        """Add the next chunk of the snapshot. Raises ``OSError``."""
        header_bytes_missing = HEADER.size - len(self._header)
        self._header += chunk[:header_bytes_missing]
        self._file.write(chunk[header_bytes_missing:])

    def commit(self) -> bytes:
        """Make the copy durable, and return a marker snapshot (a header without data) that refers to it.

        Pass the marker to ``SqliteReplica.restore`` to install the copy.
        """
        kind, index = read_header(self._header)
        if kind != FULL_COPY:
            raise InternalError("the snapshot contains no data")

        self._file.flush()
        platforms.sync_file(self._file.fileno())
        self._file.close()
        os.rename(self._temporary_path, received_path(self._path, index))
        OsFileSystem().sync_directory(os.path.dirname(self._path))
        return HEADER.pack(MARKER, index)

    def abort(self) -> None:
        """Discard the partial copy."""
        with suppress(OSError):  # closing writes the buffer, which fails again on a full disk
            self._file.close()
        remove_database(self._temporary_path)
