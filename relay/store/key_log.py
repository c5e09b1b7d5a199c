"""The SQLite file that holds the key-value store of a single node, as a snapshot and the commands after it."""

from __future__ import annotations

import os.path
import sqlite3
from collections.abc import Iterable
from typing import Final

FILE: Final = "keys.db"
SCHEMA: Final = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
PRAGMA fullfsync = ON;
CREATE TABLE IF NOT EXISTS snapshot (position INTEGER PRIMARY KEY, data BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS commands (position INTEGER PRIMARY KEY, data BLOB NOT NULL);
"""

Row = tuple[int, bytes]
"""A position in the log, and the command or snapshot at that position."""


def keys_path_for(store_path: str) -> str:
    """Return the path of the keys that belong to a node's SQLite store."""
    return os.path.join(os.path.dirname(store_path), FILE)


class KeyLogFile:
    """Reads and writes the file. The methods block, must not run concurrently, and raise ``sqlite3.Error``."""

    def __init__(self, path: str) -> None:
        self._connection = sqlite3.connect(path, check_same_thread=False)
        self._connection.executescript(SCHEMA)

    def read(self) -> tuple[Row | None, list[Row]]:
        """Return the snapshot, if there is one, and the later commands."""
        with self._connection:
            self._connection.execute("BEGIN")  # A backup must not see a new snapshot replace the commands.
            snapshot = self._connection.execute("SELECT position, data FROM snapshot").fetchone()
            commands = self._connection.execute("SELECT position, data FROM commands ORDER BY position").fetchall()
        return snapshot, commands

    def append(self, commands: Iterable[Row], snapshot: Row | None = None) -> None:
        """Add commands and sync them. If ``snapshot`` is given, it replaces all earlier contents."""
        with self._connection:
            if snapshot is not None:
                self._connection.execute("DELETE FROM commands")
                self._connection.execute("DELETE FROM snapshot")
                self._connection.execute("INSERT INTO snapshot VALUES (?, ?)", snapshot)
            self._connection.executemany("INSERT INTO commands VALUES (?, ?)", commands)

    def close(self) -> None:
        """Close the file."""
        self._connection.close()
