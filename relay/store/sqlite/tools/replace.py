"""Replaces a store's file while no node is using it, and keeps the old file."""

from __future__ import annotations

import contextlib
import os
import os.path
import sqlite3
from typing import Final

from relay.errors import ConfigError
from relay.store.filesystem import OsFileSystem
from relay.store.sqlite.connection import connect
from relay.store.sqlite.file import LOCK_SUFFIX

NEW_SUFFIX: Final = ".repaired"
DAMAGED_SUFFIX: Final = ".damaged"


class StoreLock:
    """Holds a store's lock file, so that no node can open the store."""

    def __init__(self, path: str) -> None:
        try:
            self._lock = OsFileSystem().lock(path + LOCK_SUFFIX)
        except BlockingIOError:
            raise ConfigError(f"{path} is in use by another process: stop the node first") from None

    def release(self) -> None:
        """Release the lock."""
        self._lock.close()


def put_in_place(path: str, new_path: str, kept_suffix: str) -> str:
    """Move ``new_path`` to ``path``. Return the new name of the replaced file, or "" if there was none.

    After a crash, ``path`` holds either the old file or the new one. It is never missing. That matters because a node
    that found no file would create an empty store.
    """
    kept_as = ""
    files = OsFileSystem()
    if os.path.exists(path):
        with contextlib.suppress(sqlite3.Error):  # uncheckpointed data stays in the WAL, which is moved too
            _checkpoint(path)
        kept_as = unused_path(path + kept_suffix)
        try:
            os.link(path, kept_as)
        except OSError:  # the file system does not support hard links
            files.rename(path, kept_as)
        for suffix in ("-wal", "-shm"):
            if os.path.exists(path + suffix):
                files.rename(path + suffix, kept_as + suffix)

    files.rename(new_path, path)
    files.sync_directory(os.path.dirname(path) or ".")
    return kept_as


def remove_database(path: str) -> None:
    """Delete a database file and its auxiliary files, if they exist."""
    for suffix in ("", "-wal", "-shm", "-journal"):
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path + suffix)


def _checkpoint(path: str) -> None:
    connection = connect(path, 0)
    try:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    finally:
        connection.close()


def unused_path(path: str) -> str:
    """Return ``path``, with a number appended if that name is taken."""
    number = 1
    candidate = path
    while os.path.exists(candidate):
        number += 1
        candidate = f"{path}-{number}"
    return candidate
