"""The SQLite file that holds the key-value store of a single node, as a snapshot and the commands after it.

Each key group has such a file of its own.

Each row has a checksum of its data and position. Stored by relay 0.4: format 1, without that column or a
``user_version``.
"""

from __future__ import annotations

import os.path
import secrets
import sqlite3
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final, NamedTuple

from relay.errors import ConfigError
from relay.store.sqlite.checksums import checksum
from relay.store.sqlite.connection import connect
from relay.store.sqlite.errors import is_corrupt
from relay.wire.key_groups import DEFAULT_GROUP, is_group_name

FILE: Final = "keys.db"
FORMAT: Final = 2
TABLES: Final = ("snapshot", "commands")
CACHE_BYTES: Final = 2 << 20
CHECKPOINT_PAGES: Final = 1000
EPOCH_MAX: Final = 2**31 - 1

_GROUP_PREFIX: Final = "key-group."
_GROUP_SUFFIX: Final = ".db"
_CREATE: Final = 'CREATE TABLE "{}" (position INTEGER PRIMARY KEY, data BLOB NOT NULL, checksum INTEGER NOT NULL)'
_COLUMNS: Final = [("position", "INTEGER", 1), ("data", "BLOB", 0), ("checksum", "INTEGER", 0)]
_COLUMNS_OF_FORMAT_1: Final = _COLUMNS[:2]

Row = tuple[int, bytes]
"""A position in the log, and the command or snapshot at that position."""
StoredRow = tuple[int, bytes, Any]
"""A row and its checksum, which has not been verified."""


class DamagedKeys(sqlite3.DatabaseError):
    """The file differs from what was written."""

    sqlite_errorcode = sqlite3.SQLITE_CORRUPT


class StoredLog(NamedTuple):
    """The unverified rows of each of ``TABLES``."""

    snapshots: list[StoredRow]
    commands: list[StoredRow]

    def verify(self) -> tuple[Row | None, list[Row], str]:
        """Return the snapshot and the commands before the first damage, and a description of it or ""."""
        snapshot = None
        for position, data, stored in self.snapshots:
            if stored != checksum(data, position):
                return None, [], "the snapshot fails its checksum"
            snapshot = position, data

        commands: list[Row] = []
        first = 1 if snapshot is None else snapshot[0] + 1
        for expected, (position, data, stored) in enumerate(self.commands, first):
            if position != expected:
                return snapshot, commands, f"write {expected} is missing"
            if stored != checksum(data, position):
                return snapshot, commands, f"write {position} fails its checksum"
            commands.append((position, data))
        return snapshot, commands, ""


def keys_file_name(group: str) -> str:
    """Return the name of the file that holds a key group."""
    return FILE if group == DEFAULT_GROUP else f"{_GROUP_PREFIX}{group}{_GROUP_SUFFIX}"


def keys_path_for(store_path: str, group: str = DEFAULT_GROUP) -> str:
    """Return the path of the keys that belong to a node's SQLite store."""
    return os.path.join(os.path.dirname(store_path), keys_file_name(group))


def stored_key_groups(store_path: str) -> list[str]:
    """Return the groups, other than the default one, that have a file beside a store. They need not be configured."""
    paths = Path(store_path).parent.glob(f"{_GROUP_PREFIX}*{_GROUP_SUFFIX}")
    names = (path.name.removeprefix(_GROUP_PREFIX).removesuffix(_GROUP_SUFFIX) for path in paths)
    return sorted(name for name in names if is_group_name(name) and name != DEFAULT_GROUP)


class KeyLogFile:
    """Reads and writes the file. The methods block, must not run concurrently, and raise ``sqlite3.Error``.

    The constructor creates or migrates the file, and raises ``ConfigError`` if it has a newer format.

    Attributes:
        epoch: A random value that tells this file from one that has replaced it, as after a restore or a repair.
    """

    def __init__(self, path: str) -> None:
        self._connection = connect(path, CACHE_BYTES, create=True)
        try:
            self.epoch = self._prepare()
        except BaseException:
            self._connection.close()
            raise

    def _prepare(self) -> str:
        """Bring the file to the current format, and return its epoch."""
        connection = self._connection
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute(f"PRAGMA wal_autocheckpoint = {CHECKPOINT_PAGES}")
        with connection:
            connection.execute("BEGIN IMMEDIATE")
            if check_structure(connection) < FORMAT:
                write_tables(connection, read_tables(connection))
                connection.execute(f"PRAGMA user_version = {FORMAT}")

            # The epoch is in this field of the header, which is 0 until it is set.
            (epoch,) = connection.execute("PRAGMA application_id").fetchone()
            if not epoch:
                epoch = 1 + secrets.randbelow(EPOCH_MAX)
                connection.execute(f"PRAGMA application_id = {epoch}")
        return f"{epoch:x}"

    def read(self) -> tuple[Row | None, list[Row]]:
        """Return the snapshot, if there is one, and the later commands."""
        with self._connection:
            self._connection.execute("BEGIN")
            snapshot, commands, damage = read_tables(self._connection).verify()
        if damage:
            raise DamagedKeys(damage)
        return snapshot, commands

    def append(self, commands: Iterable[Row], snapshot: Row | None = None) -> None:
        """Add commands and sync them. If ``snapshot`` is given, it replaces all earlier contents."""
        with self._connection:
            self._connection.execute("BEGIN IMMEDIATE")
            if snapshot is not None:
                self._connection.execute("DELETE FROM commands")
                self._connection.execute("DELETE FROM snapshot")
                self._connection.execute("INSERT INTO snapshot VALUES (?, ?, ?)", _with_checksum(snapshot))
            self._connection.executemany("INSERT INTO commands VALUES (?, ?, ?)", map(_with_checksum, commands))

    def close(self) -> None:
        """Close the file."""
        self._connection.close()


def is_damage(error: sqlite3.Error) -> bool:
    """Return whether a read has failed because of the file's contents, rather than its permissions or a lock."""
    # A damaged header or definition causes the generic error, and text that is not UTF-8 an error without a code.
    return is_corrupt(error) or getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) == sqlite3.SQLITE_ERROR


def check_structure(connection: sqlite3.Connection) -> int:
    """Return the format of a file. Raises ``sqlite3.Error`` if it is damaged, and ``ConfigError`` if it is newer."""
    version: int = connection.execute("PRAGMA user_version").fetchone()[0] or 1
    if version > FORMAT:
        raise ConfigError(f"{FILE} has format {version}, from a newer relay; upgrade relay to read it")

    # This finds the damage that hides the last rows, which leaves no gap in the positions.
    (integrity,) = connection.execute("PRAGMA integrity_check(1)").fetchone()
    if integrity != "ok":
        raise DamagedKeys(" ".join(integrity.split()))

    allowed = [_COLUMNS] if version == FORMAT else [_COLUMNS_OF_FORMAT_1, []]
    for table in TABLES:
        if _columns_of(connection, table) not in allowed:
            raise DamagedKeys(f"table {table} does not match format {version}")
    return version


def read_tables(connection: sqlite3.Connection, prefix: str = "") -> StoredLog:
    """Read the tables of either format. In a backup, their names start with ``prefix``."""
    return StoredLog(*(list(read_rows(connection, prefix + table)) for table in TABLES))


def read_rows(connection: sqlite3.Connection, table: str) -> Iterable[StoredRow]:
    """Iterate over a table, which may be missing. Rows of format 1 are given checksums."""
    columns = _columns_of(connection, table)
    if not columns:
        return ()
    select = "SELECT rowid, CAST(ifnull(data, '') AS BLOB)"  # Damage can change the type of a value.
    if columns == _COLUMNS_OF_FORMAT_1:
        return map(_with_checksum, connection.execute(f'{select} FROM "{table}" ORDER BY rowid'))
    return connection.execute(f'{select}, ifnull(checksum, -1) FROM "{table}" ORDER BY rowid')


def write_tables(connection: sqlite3.Connection, log: StoredLog, prefix: str = "") -> None:
    """Replace the tables with ones of the current format that hold ``log``."""
    for table, rows in zip(TABLES, log, strict=True):
        connection.execute(f'DROP TABLE IF EXISTS "{prefix}{table}"')
        connection.execute(_CREATE.format(prefix + table))
        connection.executemany(f'INSERT INTO "{prefix}{table}" VALUES (?, ?, ?)', rows)


def _columns_of(connection: sqlite3.Connection, table: str) -> list[tuple[str, str, int]]:
    return connection.execute("SELECT lower(name), upper(type), pk FROM pragma_table_info(?)", (table,)).fetchall()


def _with_checksum(row: Row) -> StoredRow:
    position, data = row
    return position, data, checksum(data, position)
