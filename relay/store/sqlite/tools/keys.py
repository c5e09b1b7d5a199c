"""Checks and repairs a single node's key-value store, and carries each key group in two tables of a backup.

Restoring a plain copy of ``relay.db`` leaves the current keys in place. Stored by relay 0.8: a backup that does the
same, if keys were first used after it.
"""

from __future__ import annotations

import os.path
import sqlite3
from contextlib import closing, suppress
from typing import Final

from relay.store import key_log
from relay.store.key_log import CACHE_BYTES, TABLES, KeyLogFile, StoredLog, keys_file_name
from relay.store.sqlite.connection import connect
from relay.store.sqlite.tools.replace import DAMAGED_SUFFIX, NEW_SUFFIX, put_in_place, remove_database
from relay.wire.key_groups import DEFAULT_GROUP, is_group_name

PREFIX: Final = "key_"
"""The prefix of the tables' names in a backup."""
GROUP_PREFIX: Final = "key_group."
"""The same for a key group, whose name follows."""
ALL_KEYS_COUNTER: Final = "all keys at"
"""Marks a backup that has all of its node's keys, unlike a plain copy of the store.

Its value is that of the file's change counter, so the mark lapses once the file is restored or used as a store.
"""
WRITE_VERSION_OFFSET: Final = 18
"""If this byte of its header is above 2, SQLite reads a file without complaint, but refuses to write it."""


def check_keys(keys_path: str) -> list[str]:
    """Describe the damage in a file, which may be missing or in use. Raises ``sqlite3.Error`` for other failures."""
    if not os.path.exists(keys_path):
        return []
    file_name = os.path.basename(keys_path)
    with open(keys_path, "rb") as file:
        file.seek(WRITE_VERSION_OFFSET)
        if file.read(1) > b"\2":
            return [f"{file_name}: the header is damaged"]
    try:
        return _describe_damage(_read_file(keys_path), file_name)
    except sqlite3.Error as error:
        if not key_log.is_damage(error):
            raise
        return [f"{file_name}: {error}"]


def check_keys_in_backup(backup: sqlite3.Connection) -> list[str]:
    """Describe the damage in the keys of a backup."""
    problems = []
    for group in (DEFAULT_GROUP, *_groups_in_backup(backup)):
        problems += _describe_damage(key_log.read_tables(backup, _table_prefix(group)), keys_file_name(group))
    return problems


def repair_keys(keys_path: str) -> list[str]:
    """Return the keys to their state before the first damaged write, and describe what was done.

    Later writes are dropped too, because without the damaged one, their conditions could have other results.
    """
    problems = check_keys(keys_path)
    if not problems:
        return []

    log = StoredLog([], [])
    # The error is already in ``problems``, and the rows before it are still of use.
    with suppress(sqlite3.DatabaseError), closing(connect(keys_path, CACHE_BYTES, readonly=True)) as connection:
        for table, rows in zip(TABLES, log, strict=True):
            rows.extend(key_log.read_rows(connection, table))
    last_position = _write_intact_part(log, keys_path + NEW_SUFFIX)
    kept_as = put_in_place(keys_path, keys_path + NEW_SUFFIX, DAMAGED_SUFFIX)
    loss = f"any writes after the first {last_position} are lost; the damaged file is {kept_as}"
    return [*problems, f"{os.path.basename(keys_path)}: {loss}"]


def add_keys(keys_path: str, backup_path: str, group: str = DEFAULT_GROUP) -> None:
    """Copy the keys into a backup, even while the node writes to them. Raises ``sqlite3.Error``."""
    if not os.path.exists(keys_path):
        return
    log = _read_file(keys_path)
    with closing(sqlite3.connect(backup_path)) as backup, backup:
        key_log.write_tables(backup, log, _table_prefix(group))


def mark_keys_complete(backup_path: str) -> None:
    """Record that the node had no key groups other than those in its backup. Raises ``sqlite3.Error``."""
    with closing(sqlite3.connect(backup_path)) as backup, backup:
        backup.execute("REPLACE INTO counters SELECT ?, value FROM counters WHERE name = 'moment'", (ALL_KEYS_COUNTER,))


def has_all_keys(backup: sqlite3.Connection) -> bool:
    """Return whether a key group that is missing from a backup is known to have had no keys."""
    counters = dict(backup.execute("SELECT name, value FROM counters WHERE name IN (?, 'moment')", (ALL_KEYS_COUNTER,)))
    return ALL_KEYS_COUNTER in counters and counters[ALL_KEYS_COUNTER] == counters.get("moment")


def create_empty_keys(keys_path: str) -> None:
    """Create a file without keys."""
    _write_intact_part(StoredLog([], []), keys_path)


def key_groups_in_backup(backup_path: str) -> list[str]:
    """Return the key groups that a backup contains, other than the default one."""
    with closing(sqlite3.connect(backup_path)) as backup:
        return _groups_in_backup(backup)


def extract_keys(copy_path: str, keys_path: str, group: str = DEFAULT_GROUP) -> bool:
    """Move the keys from a copy of a backup to a new file. Return False if the backup has none."""
    prefix = _table_prefix(group)
    with closing(sqlite3.connect(copy_path)) as copy:
        if not copy.execute(f'PRAGMA table_info("{prefix}commands")').fetchall():
            return False
        log = key_log.read_tables(copy, prefix)
        copy.executescript(f'DROP TABLE "{prefix}snapshot"; DROP TABLE "{prefix}commands";')
    _write_intact_part(log, keys_path)
    return True


def _table_prefix(group: str) -> str:
    return PREFIX if group == DEFAULT_GROUP else f"{GROUP_PREFIX}{group}."


def _groups_in_backup(backup: sqlite3.Connection) -> list[str]:
    tables = backup.execute("SELECT name FROM sqlite_master WHERE name GLOB ?", (f"{GROUP_PREFIX}*.commands",))
    names = (table.removeprefix(GROUP_PREFIX).removesuffix(".commands") for (table,) in tables)
    # The names become paths, so those of a damaged or forged backup must not be trusted.
    return sorted(name for name in names if is_group_name(name) and name != DEFAULT_GROUP)


def _read_file(keys_path: str) -> StoredLog:
    """Read a file without migrating it, because a running node may be using it."""
    with closing(connect(keys_path, CACHE_BYTES, readonly=True)) as connection:
        connection.execute("BEGIN")  # A new snapshot must not replace the commands meanwhile.
        key_log.check_structure(connection)
        return key_log.read_tables(connection)


def _describe_damage(log: StoredLog, file_name: str) -> list[str]:
    _, _, damage = log.verify()
    return [f"{file_name}: {damage}"] if damage else []


def _write_intact_part(log: StoredLog, keys_path: str) -> int:
    """Create a file with what precedes the first damage, and return its last position."""
    snapshot, commands, _ = log.verify()
    remove_database(keys_path)
    with closing(KeyLogFile(keys_path)) as keys:
        keys.append(commands, snapshot)
    return len(commands) + (0 if snapshot is None else snapshot[0])
