"""What an error of SQLite means for the store.

====================================  ==============================================================================
error                                 what it means for the store
====================================  ==============================================================================
SQLITE_FULL                           the disk or the file's limit: nothing of the transaction is stored; go on
SQLITE_IOERR_WRITE, _SHMSIZE,         the same when no file here can grow (:func:`can_grow`): SQLite says "full" for
SQLITE_CANTOPEN                       ENOSPC in its main files only, not for a quota (EDQUOT), a limit of file sizes
                                      (EFBIG), or its shared memory (``-shm``)
SQLITE_BUSY, SQLITE_LOCKED            somebody has the file open in another program and writes: nothing is stored
everything else                       nobody knows what is on the disk: the process ends (``on_fatal``)
====================================  ==============================================================================

A failed fsync is SQLITE_IOERR_FSYNC. It is never tried again: the kernel may have dropped the pages that it could not
write, and report success the next time.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
from typing import Final

from relay.store.rollback_markers import NO_ROOM

PROBE_SUFFIX: Final = ".room"
PROBE_BYTES: Final = 65_536
"""More than SQLite writes at once: where this has no room it had none either, or hardly any."""
PERHAPS_FULL: Final = (sqlite3.SQLITE_IOERR_WRITE, sqlite3.SQLITE_IOERR_SHMSIZE, sqlite3.SQLITE_CANTOPEN)


class StoreFailed(Exception):
    """The file cannot be trusted any more; nothing is acknowledged after this."""


def is_full(error: BaseException, path: str) -> bool:
    """Whether the store at ``path`` met a full disk, a quota, or the file's own limit. May write a file to find out."""
    if isinstance(error, OSError):
        return error.errno in NO_ROOM
    if not isinstance(error, sqlite3.Error):
        return False
    if primary_code(error) == sqlite3.SQLITE_FULL:
        return True
    return _extended_code(error) in PERHAPS_FULL and not can_grow(path)


def is_busy(error: BaseException) -> bool:
    """Whether another program holds the file's lock."""
    return isinstance(error, sqlite3.Error) and primary_code(error) in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)


def is_interrupted(error: BaseException) -> bool:
    """Whether reading gave up because the log beside the file had become too large."""
    return isinstance(error, sqlite3.Error) and primary_code(error) == sqlite3.SQLITE_INTERRUPT


def left_in_log(error: sqlite3.Error) -> bool:
    """Whether a COMMIT that failed so may have written all of its transaction to the log: only the shared memory, which
    comes last, had no room."""
    return _extended_code(error) == sqlite3.SQLITE_IOERR_SHMSIZE


def can_grow(path: str) -> bool:
    """Whether a file beside ``path``, as large as the store's largest, can take more."""
    sizes = [os.stat(each).st_size for each in (path, f"{path}-wal") if os.path.exists(each)]
    probe = path + PROBE_SUFFIX
    try:
        descriptor = os.open(probe, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            return os.pwrite(descriptor, bytes(PROBE_BYTES), max(sizes, default=0)) == PROBE_BYTES
        finally:
            os.close(descriptor)
    except OSError as error:
        return error.errno not in NO_ROOM
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(probe)


def primary_code(error: sqlite3.Error) -> int:
    """The code without its extended part."""
    return _extended_code(error) & 0xFF


def _extended_code(error: sqlite3.Error) -> int:
    return int(getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR))
