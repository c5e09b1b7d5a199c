"""Another file in the place of a store's, while no node uses it; the replaced one is kept."""

from __future__ import annotations

import contextlib
import os
import os.path
import sqlite3

from relay.errors import ConfigError
from relay.store.filesystem import OsFileSystem
from relay.store.sqlite.connection import connect
from relay.store.sqlite.file import LOCK_SUFFIX


class StoreLock:
    """The lock of a file that no node may have open meanwhile."""

    def __init__(self, path: str) -> None:
        try:
            self._lock = OsFileSystem().lock(path + LOCK_SUFFIX)
        except BlockingIOError:
            raise ConfigError(f"{path} is in use by another process: stop the node first") from None

    def release(self) -> None:
        """Let others have it."""
        self._lock.close()


def put_in_place(path: str, new_path: str, kept_suffix: str) -> str:
    """Give the file at ``new_path`` the name ``path``; the name that the file there has now, '' when there was none.

    A crash in between leaves the old one or the new one there, never none: a node would begin an empty store.
    """
    kept_as = ""
    files = OsFileSystem()
    if os.path.exists(path):
        with contextlib.suppress(sqlite3.Error):  # what cannot be copied stays in the log, which goes along
            _settle(path)
        kept_as = _free_name(path + kept_suffix)
        try:
            os.link(path, kept_as)
        except OSError:  # a file system without links
            files.rename(path, kept_as)
        for suffix in ("-wal", "-shm"):
            if os.path.exists(path + suffix):
                files.rename(path + suffix, kept_as + suffix)
    files.rename(new_path, path)
    files.sync_directory(os.path.dirname(path) or ".")
    return kept_as


def remove(path: str) -> None:
    """A file and its log, if they are there."""
    for suffix in ("", "-wal", "-shm", "-journal"):
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path + suffix)


def _settle(path: str) -> None:
    connection = connect(path, 0)
    try:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    finally:
        connection.close()


def _free_name(path: str) -> str:
    number = 1
    found = path
    while os.path.exists(found):
        number += 1
        found = f"{path}-{number}"
    return found
