"""Repairs and compacts a SQLite store.

If the file is structurally intact, its counters are recomputed in place. Otherwise, all readable rows are copied to a
new file that replaces it, and the old file is kept with the suffix ``.damaged`` (then ``.damaged-2``, and so on).

Messages that fail their checksums are dropped. Rows on corrupt pages are lost too, and there is no way to tell which
they were. Whenever the rows are copied to a new file, every channel therefore gets a new epoch. This tells a resuming
client that it may have missed publications. Queue message numbers continue well above the highest number found. If a
name is lost, it is replaced by ``recovered.N``.
"""

from __future__ import annotations

import os
import os.path
import sqlite3
from collections.abc import Iterator
from typing import Any, Final

import attrs

from relay.errors import ConfigError
from relay.store.quota import OVERHEAD_BYTES
from relay.store.sqlite import last_errors, metadata
from relay.store.sqlite.checksums import find_mismatches
from relay.store.sqlite.connection import connect
from relay.store.sqlite.errors import is_full
from relay.store.sqlite.file import prepare_schema
from relay.store.sqlite.packing import FRAME_BYTES_SQL, FRAME_COUNT_SQL
from relay.store.sqlite.rollback_markers import NUMBERS_SKIPPED, reset_epochs
from relay.store.sqlite.schema import PURGE_COUNTER
from relay.store.sqlite.tools.check import CACHE_BYTES, SHOWN_MAX, check_database, open_store
from relay.store.sqlite.tools.replace import DAMAGED_SUFFIX, NEW_SUFFIX, StoreLock, put_in_place, remove_database

_PRIMARY_KEYS: Final = {
    "realms": "id",
    "channel_names": "realm, name",
    "channels": "realm, channel",
    "retained": "realm, channel",
    "last_values": "realm, channel",
    "sessions": "id",
    "session_parts": "session, part",
    "session_messages": "session, place",
    "session_frames": "id",
    "queue_names": "realm, name",
    "queues": "realm, queue",
    "keys": "realm, owner, key",
    "users": "realm, user",
    "garbage": "realm, kind, owner",
    "counters": "name",
    "publications": "id",
    "messages": "id",
    "dead": "id",
    "last_errors": "message",
}
_ADDED_IN_VERSION: Final = dict.fromkeys(
    ("last_values", "sessions", "session_parts", "session_messages", "session_frames"), 4
)
"""The schema version that introduced each of the newer tables."""
_LARGE_TABLES: Final = {
    "publications": ("channel", "channel_names", "offset"),
    "messages": ("queue", "queue_names", "generation, number"),
    "dead": ("queue", "queue_names", "generation, number"),
}
"""The large tables. A repair reads them twice: first as a whole, and then one channel or queue at a time.

The second pass uses a different index, which may reach rows that corruption hides from the first.
"""
_COLUMN_TYPES: Final = {"INTEGER": int, "TEXT": str, "BLOB": bytes}
_DISPENSABLE_TABLES: Final = ("sessions", "session_messages", "last_values", "keys", "garbage", "last_errors")
"""The tables in which a doubtful row can be deleted without losing a whole realm, channel or queue."""

RECOUNT: Final = f"""
INSERT OR IGNORE INTO realms SELECT realm, 'recovered.' || realm FROM (
    SELECT realm FROM publications UNION SELECT realm FROM messages UNION SELECT realm FROM dead
    UNION SELECT realm FROM channel_names UNION SELECT realm FROM queue_names UNION SELECT realm FROM last_values);
DELETE FROM channel_names WHERE NOT EXISTS (SELECT 1 FROM channels c WHERE c.realm = channel_names.realm
    AND c.channel = channel_names.channel) AND NOT EXISTS (SELECT 1 FROM publications p
    WHERE p.realm = channel_names.realm AND p.channel = channel_names.channel);
INSERT OR IGNORE INTO channels SELECT realm, channel, '', 0, 0, 0, 0, 0, 0, 0, 0 FROM (
    SELECT DISTINCT realm, channel FROM publications p WHERE NOT EXISTS (SELECT 1 FROM garbage g
    WHERE g.realm = p.realm AND g.kind = 'publications' AND g.owner = p.channel));
INSERT OR IGNORE INTO channel_names SELECT realm, 'recovered.' || channel, channel FROM channels c
    WHERE NOT EXISTS (SELECT 1 FROM channel_names n WHERE n.realm = c.realm AND n.channel = c.channel);
UPDATE channels SET
    (kept, bytes) = (SELECT ifnull(sum({FRAME_COUNT_SQL}), 0), ifnull(sum({FRAME_BYTES_SQL}), 0) FROM publications p
        WHERE p.realm = channels.realm AND p.channel = channels.channel),
    retained_bytes = ifnull((SELECT length(frame) + {OVERHEAD_BYTES} FROM retained r WHERE r.realm = channels.realm
        AND r.channel = channels.channel), 0),
    last = max(last, ifnull((SELECT max(offset) FROM publications p WHERE p.realm = channels.realm
        AND p.channel = channels.channel), 0));
DELETE FROM retained WHERE NOT EXISTS (SELECT 1 FROM channels c WHERE c.realm = retained.realm
    AND c.channel = retained.channel);
INSERT OR IGNORE INTO queues SELECT realm, queue, {NUMBERS_SKIPPED} + max(number), 0, 0, 0, 0, max(w), max(d), 0 FROM (
    SELECT realm, queue, number, generation AS w, 1 AS d FROM messages
    UNION ALL SELECT realm, queue, number, 1, generation FROM dead) GROUP BY realm, queue;
INSERT OR IGNORE INTO queues SELECT realm, queue, {NUMBERS_SKIPPED}, 0, 0, 0, 0, 1, 1, 0 FROM queue_names;
INSERT OR IGNORE INTO queue_names SELECT realm, 'recovered.' || queue, queue FROM queues q
    WHERE NOT EXISTS (SELECT 1 FROM queue_names n WHERE n.realm = q.realm AND n.queue = q.queue);
UPDATE queues SET
    (waiting, waiting_bytes, last) = (SELECT count(*), ifnull(sum(length(frame) + {OVERHEAD_BYTES}), 0),
        max(queues.last, ifnull(max(number), 0)) FROM messages m
        WHERE m.realm = queues.realm AND m.queue = queues.queue AND m.generation = queues.generation);
UPDATE queues SET
    (dead, dead_bytes, last) = (SELECT count(*), ifnull(sum(length(frame) + {OVERHEAD_BYTES}), 0),
        max(queues.last, ifnull(max(number), 0)) FROM dead d
        WHERE d.realm = queues.realm AND d.queue = queues.queue AND d.generation = queues.dead_generation);
DELETE FROM session_messages WHERE frame NOT IN (SELECT id FROM session_frames)
    OR session NOT IN (SELECT id FROM sessions);
UPDATE session_frames SET refs = (SELECT count(*) FROM session_messages m WHERE m.frame = session_frames.id);
DELETE FROM session_frames WHERE refs = 0;
INSERT INTO counters VALUES ('{PURGE_COUNTER}', 1) ON CONFLICT (name) DO UPDATE SET value = value + 1;
REPLACE INTO counters SELECT 'number', max(1 + ifnull((SELECT max(channel) FROM channels), 0),
    1 + ifnull((SELECT max(queue) FROM queues), 0), 1 + ifnull((SELECT max(id) FROM realms), 0),
    1 + ifnull((SELECT max(owner) FROM garbage), 0),
    ifnull((SELECT value FROM counters WHERE name = 'number'), 0));
"""


@attrs.frozen
class RepairReport:
    """The result of a repair.

    Attributes:
        kept_as: The new path of the corrupt file, or "" if it was repaired in place.
        rows: The number of rows in each table of the new file. A row that holds several publications counts once for
            each of them.
        unread: Tables that could not be read completely.
    """

    kept_as: str
    problems: list[str]
    rows: dict[str, int]
    unread: list[str]


def repair(path: str) -> RepairReport:
    """Repair the store at ``path``. Raises ``ConfigError`` if it is not a store, is in use, or the disk is full."""
    if not os.path.isfile(path):
        raise ConfigError(f"{path}: no store exists at this path")

    lock = StoreLock(path)
    try:
        try:
            problems = _repair_in_place(path)
            return RepairReport("", problems, {}, [])
        except sqlite3.DatabaseError as error:
            if is_full(error, path):
                raise ConfigError(f"{path}: the disk is full") from None
            return _repair_by_copying(path, str(error))
    finally:
        lock.release()


def compact(path: str) -> tuple[int, int]:
    """Vacuum the store, and return its file size before and after. Raises ``ConfigError``."""
    open_store(path, readonly=True).close()  # verify that it is a store
    lock = StoreLock(path)
    connection = connect(path, CACHE_BYTES)
    try:
        before = os.path.getsize(path)
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        connection.execute("VACUUM")
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    except sqlite3.Error as error:
        if is_full(error, path):
            raise ConfigError(f"{path}: the disk is full; compacting needs free space equal to the data size") from None
        raise
    finally:
        connection.close()
        lock.release()
    return before, os.path.getsize(path)


def _repair_in_place(path: str) -> list[str]:
    """Recompute the counters, and return the problems that this fixed.

    Raises ``sqlite3.DatabaseError`` if the file has other damage.
    """
    connection = open_store(path, readonly=False)
    try:
        prepare_schema(connection, path)
        report = check_database(connection)
        if not report.problems:
            return []

        integrity = connection.execute("PRAGMA integrity_check(1)").fetchone()[0]
        if integrity != "ok":
            raise sqlite3.DatabaseError(integrity)

        _recount(connection)
        remaining_problems = check_database(connection).problems
        if remaining_problems:
            raise sqlite3.DatabaseError(remaining_problems[0])
        return report.problems
    finally:
        connection.close()


def _recount(connection: sqlite3.Connection) -> None:
    connection.execute("BEGIN IMMEDIATE")
    try:
        for statement in RECOUNT.split(";"):
            if statement.strip():
                connection.execute(statement)
        connection.execute("COMMIT")
    except BaseException:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise


def _repair_by_copying(path: str, problem: str) -> RepairReport:
    new_path = path + NEW_SUFFIX
    remove_database(new_path)
    try:
        old = connect(path, CACHE_BYTES)
        old.execute("SELECT count(*) FROM sqlite_master WHERE type = 'table'").fetchone()
    except sqlite3.Error as error:
        raise ConfigError(f"{path}: nothing can be read from it ({error}): restore a backup, or start afresh") from None

    new = connect(new_path, CACHE_BYTES, create=True)
    try:
        prepare_schema(new, new_path)
        version = old.execute("PRAGMA user_version").fetchone()[0]
        tables = [table for table in _PRIMARY_KEYS if version >= _ADDED_IN_VERSION.get(table, 0)]
        if not last_errors.has_table(old):
            tables.remove(last_errors.TABLE)
        unread = [table for table in tables if not _copy_table(old, new, table)]
        conflicts = _resolve_conflicts(old, new)
        _drop_damaged(new)
        _recount(new)

        new.execute("BEGIN IMMEDIATE")
        reset_epochs(new)
        new.execute("COMMIT")

        rows = {table: new.execute(f"SELECT count(*) FROM {table}").fetchone()[0] for table in _PRIMARY_KEYS}
        rows["publications"] += new.execute("SELECT ifnull(sum(more), 0) FROM publications").fetchone()[0]
        new.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    except sqlite3.Error as error:
        if is_full(error, new_path):
            raise ConfigError(f"{new_path}: the disk is full") from None
        raise
    finally:
        old.close()
        new.close()
    return RepairReport(put_in_place(path, new_path, DAMAGED_SUFFIX), [problem, *conflicts], rows, unread)


def _resolve_conflicts(old: sqlite3.Connection, new: sqlite3.Connection) -> list[str]:
    """Describe the metadata whose two copies differ in ``old``, and delete it from ``new`` if it is dispensable.

    There is no way to tell which copy is right.
    """
    problems = []
    for index in (*metadata.INDEXES, *metadata.NAME_INDEXES):
        try:
            rows = metadata.find_conflicting_rows(old, index)
        except sqlite3.Error as error:
            problems.append(f"table {index.table} could not be verified: {error}")
            continue
        if not rows:
            continue

        action = "kept one version of"
        if index.table in _DISPENSABLE_TABLES:
            action = "deleted"
            placeholders = ",".join("?" * len(rows[0]))
            new.executemany(f"DELETE FROM {index.table} WHERE ({index.columns}) = ({placeholders})", rows)
        if index.table == "session_messages":
            new.executemany("DELETE FROM sessions WHERE id = ?", [(session,) for session, *_ in rows])
        problems.append(f"{action} these rows of {index.table} ({index.columns}): {rows[:SHOWN_MAX]}")
    return problems


def _drop_damaged(connection: sqlite3.Connection) -> None:
    """Delete the rows that fail their checksums. A session that has lost part of its state is deleted as a whole."""
    connection.execute("BEGIN IMMEDIATE")
    for table, key in find_mismatches(connection):
        key_matches = " AND ".join(f"{column} = ?" for column in table.key)
        connection.execute(f"DELETE FROM {table.name} WHERE {key_matches}", key)
        if table.name == "session_parts":
            connection.execute("DELETE FROM sessions WHERE id = ?", key[:1])
        elif table.name == "session_frames":
            connection.execute(
                "DELETE FROM sessions WHERE id IN (SELECT session FROM session_messages WHERE frame = ?)", key
            )
    connection.execute("DELETE FROM session_parts WHERE session NOT IN (SELECT id FROM sessions)")
    connection.execute("DELETE FROM last_errors WHERE message NOT IN (SELECT id FROM messages)")
    connection.execute("COMMIT")


def _copy_table(old: sqlite3.Connection, new: sqlite3.Connection, table: str) -> bool:
    """Copy a table's readable rows. Return False if some could not be read."""
    salvager = _TableSalvager(old, table)
    new.execute("BEGIN IMMEDIATE")
    columns = new.execute(f"PRAGMA table_info({table})").fetchall()
    # Rows from an older schema lack the trailing columns, which have defaults.
    required_columns = sum(default is None for _, _, _, _, default, _ in columns)
    types = [_COLUMN_TYPES[declared_type] for _, _, declared_type, *_ in columns]

    for row in salvager.rows(new):
        if required_columns <= len(row) <= len(columns) and all(map(isinstance, row, types, strict=False)):
            names = ",".join(name for _, name, *_ in columns[: len(row)])
            new.execute(f"INSERT OR IGNORE INTO {table} ({names}) VALUES ({','.join('?' * len(row))})", row)
    new.execute("COMMIT")
    return salvager.complete


class _TableSalvager:
    """Salvages the rows of a corrupt table.

    A scan stops at the first corrupt page, so the table is scanned both forwards and backwards.

    In a large table, the rows of each channel or queue are also scanned from both ends.
    """

    def __init__(self, connection: sqlite3.Connection, table: str) -> None:
        self._connection = connection
        self._table = table
        self.complete = True

    def rows(self, new: sqlite3.Connection) -> Iterator[tuple[Any, ...]]:
        """Yield the readable rows, possibly with duplicates. The name tables must already be copied to ``new``."""
        yield from self._scan_both_ends("", (), _PRIMARY_KEYS[self._table])
        if self._table in _LARGE_TABLES and not self.complete:
            owner, names, key = _LARGE_TABLES[self._table]
            for realm, number in new.execute(f"SELECT realm, {owner} FROM {names}").fetchall():
                yield from self._scan_both_ends(f"WHERE realm = ? AND {owner} = ?", (realm, number), key)

    def _scan_both_ends(self, where: str, values: tuple[int, ...], key: str) -> Iterator[tuple[Any, ...]]:
        was_complete = self.complete
        self.complete = True
        yield from self._scan(where, values, key, "ASC")
        if not self.complete:
            yield from self._scan(where, values, key, "DESC")
        self.complete = self.complete and was_complete

    def _scan(self, where: str, values: tuple[int, ...], key: str, direction: str) -> Iterator[tuple[Any, ...]]:
        order = ", ".join(f"{column} {direction}" for column in key.split(", "))
        try:
            cursor = self._connection.execute(f"SELECT * FROM {self._table} {where} ORDER BY {order}", values)
            while rows := cursor.fetchmany(1):
                yield from rows
        except sqlite3.Error:  # corruption ends this scan; the other scans may reach the remaining rows
            self.complete = False
