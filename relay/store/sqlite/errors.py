"""Classifies SQLite errors as a full disk, a locked file, or a fatal failure.

- SQLITE_FULL: the disk is full or the file is at its limit. The transaction is not stored, and the store continues.

- SQLITE_IOERR_WRITE, SQLITE_IOERR_SHMSIZE and SQLITE_CANTOPEN: treated as a full disk if :func:`can_grow` fails. SQLite
  reports "full" only for ENOSPC on its main files, not for a quota (EDQUOT), a file size limit (EFBIG) or its shared
  memory file (``-shm``).

- SQLITE_BUSY and SQLITE_LOCKED: another program is writing to the file. The transaction is not stored.

- Anything else: the state of the disk is unknown, so the process exits through ``on_fatal``.

A failed fsync (SQLITE_IOERR_FSYNC) is never retried. The kernel may have dropped the pages that it could not write, and
would then report success.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
from typing import Final

from relay.store.rollback_markers import NO_SPACE_ERRNOS
from relay.store.sqlite.checksums import ChecksumMismatch
from relay.util import platforms

PROBE_SUFFIX: Final = ".room"
PROBE_BYTES: Final = 65_536
"""The size of the test write that checks for a full disk.

The test write is larger than any single write by SQLite. If SQLite's write failed for lack of space, the test write
therefore fails too.
"""
POSSIBLY_FULL_CODES: Final = (sqlite3.SQLITE_IOERR_WRITE, sqlite3.SQLITE_IOERR_SHMSIZE, sqlite3.SQLITE_CANTOPEN)


class StoreFailed(Exception):
    """The database file can no longer be trusted. No write is acknowledged after this error."""


def is_full(error: BaseException, path: str) -> bool:
    """Return whether ``error`` means a full disk, a quota or a file size limit. This may write a probe file."""
    if isinstance(error, OSError):
        return error.errno in NO_SPACE_ERRNOS
    if not isinstance(error, sqlite3.Error):
        return False
    if primary_code(error) == sqlite3.SQLITE_FULL:
        return True
    return _extended_code(error) in POSSIBLY_FULL_CODES and not can_grow(path)


def is_busy(error: BaseException) -> bool:
    """Return whether ``error`` means that another program holds the file's lock."""
    return isinstance(error, sqlite3.Error) and primary_code(error) in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)


def is_corrupt(error: BaseException) -> bool:
    """Return whether ``error`` means that the file's contents are damaged."""
    if isinstance(error, ChecksumMismatch):
        return True
    return isinstance(error, sqlite3.Error) and primary_code(error) in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def is_damaged_row(error: sqlite3.Error) -> bool:
    """Return whether a query failed on a wrong checksum, invalid UTF-8, or text that has turned into a blob."""
    return isinstance(error, ChecksumMismatch) or str(error).startswith(("Could not decode", "JSON cannot hold BLOB"))


def is_interrupted(error: BaseException) -> bool:
    """Return whether ``error`` means that a read was aborted because SQLite's write-ahead log (WAL) grew too large."""
    return isinstance(error, sqlite3.Error) and primary_code(error) == sqlite3.SQLITE_INTERRUPT


def may_have_reached_wal(error: sqlite3.Error) -> bool:
    """Return whether a failed COMMIT may have written its whole transaction to the WAL.

    This happens when only the last step, growing the shared memory file, runs out of space.
    """
    return _extended_code(error) == sqlite3.SQLITE_IOERR_SHMSIZE


def can_grow(path: str) -> bool:
    """Return whether the store's files have room to grow.

    The test writes to a temporary file next to ``path``, at an offset beyond the size of the store's largest file.
    """
    sizes = [os.stat(file_path).st_size for file_path in (path, f"{path}-wal") if os.path.exists(file_path)]
    probe_path = path + PROBE_SUFFIX
    try:
        descriptor = os.open(probe_path, os.O_WRONLY | os.O_CREAT | platforms.O_BINARY, 0o600)
        try:
            return platforms.write_at(descriptor, bytes(PROBE_BYTES), max(sizes, default=0)) == PROBE_BYTES
        finally:
            os.close(descriptor)
    except OSError as error:
        return error.errno not in NO_SPACE_ERRNOS
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(probe_path)


def primary_code(error: sqlite3.Error) -> int:
    """Return the primary result code of ``error``, without the extended bits."""
    return _extended_code(error) & 0xFF


def _extended_code(error: sqlite3.Error) -> int:
    return int(getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR))
