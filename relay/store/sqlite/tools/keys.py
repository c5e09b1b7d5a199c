"""Carries a single node's key-value store, which has a file of its own, in two extra tables of a backup."""

from __future__ import annotations

import os.path
import sqlite3
from contextlib import closing
from typing import Final

from relay.store.key_log import KeyLogFile
from relay.store.sqlite.tools.replace import remove_database

SCHEMA: Final = """
DROP TABLE IF EXISTS key_snapshot;
DROP TABLE IF EXISTS key_commands;
CREATE TABLE key_snapshot (position INTEGER PRIMARY KEY, data BLOB NOT NULL);
CREATE TABLE key_commands (position INTEGER PRIMARY KEY, data BLOB NOT NULL);
"""


def add_keys(keys_path: str, backup_path: str) -> None:
    """Copy the keys into a backup, even while the node writes to them. Raises ``sqlite3.Error``."""
    if not os.path.exists(keys_path):
        return
    with closing(KeyLogFile(keys_path)) as keys:
        snapshot, commands = keys.read()

    with closing(sqlite3.connect(backup_path)) as backup, backup:
        backup.executescript(SCHEMA)
        if snapshot is not None:
            backup.execute("INSERT INTO key_snapshot VALUES (?, ?)", snapshot)
        backup.executemany("INSERT INTO key_commands VALUES (?, ?)", commands)


def extract_keys(copy_path: str, keys_path: str) -> bool:
    """Move the keys from a copy of a backup to a new file. Return False if the backup has none."""
    with closing(sqlite3.connect(copy_path)) as copy:
        if not copy.execute("SELECT 1 FROM sqlite_master WHERE name = 'key_commands'").fetchone():
            return False
        snapshot = copy.execute("SELECT position, data FROM key_snapshot").fetchone()
        commands = copy.execute("SELECT position, data FROM key_commands").fetchall()
        copy.executescript("DROP TABLE key_snapshot; DROP TABLE key_commands;")

    remove_database(keys_path)
    with closing(KeyLogFile(keys_path)) as keys:
        keys.append(commands, snapshot)
    return True
