"""Checks a SQLite store for structural corruption, damaged messages, and counters that disagree with its rows.

A commit changes rows and counters together, so a wrong counter means that another program wrote to the file or that
relay has a bug. The checks are read-only.
"""

from __future__ import annotations

import os.path
import sqlite3
from contextlib import closing
from itertools import islice
from typing import Final

import attrs

from relay.errors import ConfigError
from relay.store.internal_names import is_internal_queue, is_internal_realm
from relay.store.quota import OVERHEAD_BYTES
from relay.store.sqlite import last_errors
from relay.store.sqlite.checkpoint import wal_size
from relay.store.sqlite.checksums import find_mismatches
from relay.store.sqlite.connection import connect
from relay.store.sqlite.packing import FRAME_BYTES_SQL, FRAME_COUNT_SQL, read_as_packed
from relay.store.sqlite.rollback_markers import describe_missing_wal
from relay.store.sqlite.schema import APPLICATION_ID, SCHEMA, TABLES, VERSION

CACHE_BYTES: Final = 16_777_216
LOG_BYTES_MAX: Final = 1 << 30
"""A check is aborted when the WAL reaches this size.

The WAL of a running node grows during a check, because SQLite cannot reset it while the file is being read.
"""
STEPS_BETWEEN_CHECKS: Final = 1_000_000
"""The number of SQLite instructions between checks of the WAL's size. That many take a few milliseconds."""
COUNTERS_VERSION: Final = 4
"""The oldest schema version that the queries in ``CONSISTENCY_CHECKS`` can read."""
CHECKSUMS_VERSION: Final = 5
SHOWN_MAX: Final = 20
"""The maximum number of problems that each check reports."""

_QUEUE_TOTALS: Final = (
    "SELECT realm, queue, generation, count(*) AS n, sum(length(frame) + {overhead}) AS size, max(number) AS highest"
    " FROM {table} GROUP BY realm, queue, generation"
)
_MESSAGE_TOTALS: Final = _QUEUE_TOTALS.format(table="messages", overhead=OVERHEAD_BYTES)
_DEAD_TOTALS: Final = _QUEUE_TOTALS.format(table="dead", overhead=OVERHEAD_BYTES)

REFERENCE_COUNTS: Final = "frame {} has a wrong reference count"
CONSISTENCY_CHECKS: Final = {
    "channel {} has a wrong publication count or size": (
        f"SELECT c.channel FROM channels c LEFT JOIN (SELECT realm, channel, sum({FRAME_COUNT_SQL})"
        f" AS n, sum({FRAME_BYTES_SQL}) AS size"
        " FROM publications GROUP BY realm, channel) p USING (realm, channel)"
        " WHERE c.kept <> ifnull(p.n, 0) OR c.bytes <> ifnull(p.size, 0)"
    ),
    "channel {} has an offset above its highest": (
        "SELECT channel FROM channels c WHERE last < (SELECT offset FROM publications p WHERE p.realm = c.realm"
        " AND p.channel = c.channel ORDER BY offset DESC LIMIT 1)"
    ),
    "channel {} has a wrong size for its last value": (
        "SELECT c.channel FROM channels c LEFT JOIN retained USING (realm, channel)"
        f" WHERE c.retained_bytes <> ifnull(length(retained.frame) + {OVERHEAD_BYTES}, 0)"
    ),
    "channel {} has no name": (
        "SELECT channel FROM channels c WHERE NOT EXISTS (SELECT 1 FROM channel_names n WHERE n.realm = c.realm"
        " AND n.channel = c.channel)"
    ),
    "channel {} has a name and no row": (
        "SELECT channel FROM channel_names n WHERE NOT EXISTS (SELECT 1 FROM channels c WHERE c.realm = n.realm"
        " AND c.channel = n.channel)"
    ),
    "there are publications for channel {}, which does not exist": (
        "SELECT DISTINCT channel FROM publications p WHERE NOT EXISTS (SELECT 1 FROM channels c"
        " WHERE c.realm = p.realm AND c.channel = p.channel) AND NOT EXISTS (SELECT 1 FROM garbage g"
        " WHERE g.realm = p.realm AND g.kind = 'publications' AND g.owner = p.channel)"
    ),
    "queue {} has a wrong message count or size": (
        f"SELECT q.queue FROM queues q LEFT JOIN ({_MESSAGE_TOTALS}) m USING (realm, queue, generation)"
        " WHERE q.waiting <> ifnull(m.n, 0) OR q.waiting_bytes <> ifnull(m.size, 0) OR q.last < ifnull(m.highest, 0)"
    ),
    "queue {} has a wrong dead letter count or size": (
        f"SELECT q.queue FROM queues q LEFT JOIN ({_DEAD_TOTALS}) d ON d.realm = q.realm AND d.queue = q.queue"
        " AND d.generation = q.dead_generation"
        " WHERE q.dead <> ifnull(d.n, 0) OR q.dead_bytes <> ifnull(d.size, 0) OR q.last < ifnull(d.highest, 0)"
    ),
    "queue {} has a name and no row": (
        "SELECT queue FROM queue_names n WHERE NOT EXISTS (SELECT 1 FROM queues q WHERE q.realm = n.realm"
        " AND q.queue = n.queue)"
    ),
    "queue {} has no name": (
        "SELECT queue FROM queues q WHERE NOT EXISTS (SELECT 1 FROM queue_names n WHERE n.realm = q.realm"
        " AND n.queue = q.queue)"
    ),
    "number {} is in use but could be assigned again": (
        "SELECT number FROM (SELECT max(channel) AS number FROM channel_names UNION ALL SELECT max(queue)"
        " FROM queue_names UNION ALL SELECT max(id) FROM realms)"
        " WHERE number >= (SELECT value FROM counters WHERE name = 'number')"
    ),
    REFERENCE_COUNTS: (
        "SELECT id FROM session_frames LEFT JOIN"
        " (SELECT frame AS id, count(*) AS wanted FROM session_messages GROUP BY frame) USING (id)"
        " WHERE refs <> ifnull(wanted, 0)"
    ),
    "realm {} does not exist": (
        "SELECT realm FROM channel_names WHERE realm NOT IN (SELECT id FROM realms)"
        " UNION SELECT realm FROM queue_names WHERE realm NOT IN (SELECT id FROM realms)"
    ),
}
"""Maps each problem's message template to a query that returns the affected IDs."""


@attrs.define
class InternalCounts:
    """How much of each count in a ``CheckReport`` is relay's own data rather than the application's."""

    realms: int = 0
    channels: int = 0
    publications: int = 0
    queues: int = 0
    messages: int = 0
    dead: int = 0


@attrs.frozen
class CheckReport:
    """The result of checking a store. ``problems`` holds error messages, and is empty if the file is healthy."""

    version: int
    realms: int
    channels: int
    publications: int
    queues: int
    messages: int
    dead: int
    keys: int
    users: int
    bytes: int
    free_bytes: int
    problems: list[str]
    internal: InternalCounts


def open_store(path: str, *, readonly: bool) -> sqlite3.Connection:
    """Open a file and verify that it is a relay store. Raises ``ConfigError``, or ``sqlite3.Error`` if corrupt.

    With ``readonly``, queries fail with SQLITE_INTERRUPT once the WAL exceeds ``LOG_BYTES_MAX``.
    """
    if not os.path.isfile(path):
        raise ConfigError(f"{path}: no store exists at this path")
    try:
        connection = connect(path, CACHE_BYTES, readonly=readonly)
    except sqlite3.OperationalError as error:
        raise ConfigError(f"{path}: {error}") from None

    try:
        if connection.execute("PRAGMA application_id").fetchone()[0] != APPLICATION_ID:
            raise ConfigError(f"{path} is not a relay store")
        version = connection.execute("PRAGMA user_version").fetchone()[0]
        if version > VERSION:
            raise ConfigError(f"{path} has version {version}, from a newer relay; upgrade relay to read it")
    except BaseException:
        connection.close()
        raise

    if readonly:
        connection.set_progress_handler(lambda: wal_size(path) > LOG_BYTES_MAX, STEPS_BETWEEN_CHECKS)
    return connection


def check_file(path: str) -> CheckReport:
    """Check the file at ``path``, which a running node may be using. Raises the same errors as ``open_store``."""
    no_wal = not wal_size(path)
    connection = open_store(path, readonly=True)
    try:
        report = check_database(connection)
        problem = describe_missing_wal(connection, path) if no_wal and not report.problems else ""
    finally:
        connection.close()
    return attrs.evolve(report, problems=[problem]) if problem else report


def check_database(connection: sqlite3.Connection) -> CheckReport:
    """Check the whole database.

    Each query runs in its own read transaction. Raises ``sqlite3.Error`` if the database is unreadable.
    """
    execute = connection.execute
    version = execute("PRAGMA user_version").fetchone()[0]
    problems = [row[0] for row in execute(f"PRAGMA integrity_check({SHOWN_MAX})") if row[0] != "ok"]
    problems += find_schema_damage(connection, version)
    read_as_packed(connection)
    if not problems and version >= COUNTERS_VERSION:
        problems = find_inconsistencies(connection)
        if version >= CHECKSUMS_VERSION:
            problems += damaged_messages(connection)

    internal = InternalCounts()
    if not problems and version >= COUNTERS_VERSION:  # Otherwise, the counters cannot be trusted.
        internal = _count_internal(connection)

    def count(table: str) -> int:
        number: int = execute(f"SELECT count(*) FROM {table}").fetchone()[0]
        return number

    page_bytes = execute("PRAGMA page_size").fetchone()[0]
    return CheckReport(
        version=version,
        realms=count("realms"),
        channels=count("channel_names"),
        publications=execute(f"SELECT ifnull(sum({FRAME_COUNT_SQL}), 0) FROM publications").fetchone()[0],
        queues=count("queue_names"),
        messages=count("messages"),
        dead=count("dead"),
        keys=count("keys"),
        users=count("users"),
        bytes=execute("PRAGMA page_count").fetchone()[0] * page_bytes,
        free_bytes=execute("PRAGMA freelist_count").fetchone()[0] * page_bytes,
        problems=[" ".join(problem.split()) for problem in problems],
        internal=internal,
    )


def _count_internal(connection: sqlite3.Connection) -> InternalCounts:
    counts = InternalCounts()
    for (realm,) in connection.execute("SELECT name FROM realms"):
        counts.realms += is_internal_realm(realm)

    channels = "SELECT r.name, count(*), sum(c.kept) FROM channels c JOIN realms r ON r.id = c.realm GROUP BY c.realm"
    for realm, channel_count, publication_count in connection.execute(channels):
        if is_internal_realm(realm):
            counts.channels += channel_count
            counts.publications += publication_count

    queues = (
        "SELECT r.name, n.name, q.waiting, q.dead FROM queues q JOIN queue_names n USING (realm, queue)"
        " JOIN realms r ON r.id = q.realm"
    )
    for realm, queue, waiting, dead in connection.execute(queues):
        if is_internal_queue(realm, queue):
            counts.queues += 1
            counts.messages += waiting
            counts.dead += dead
    return counts


def find_schema_damage(connection: sqlite3.Connection, version: int) -> list[str]:
    """Compare the definitions of the file's tables, indexes and triggers with those of a new file."""
    columns = "SELECT name, upper(type), pk FROM pragma_table_info(?, 'main')"
    if version != VERSION:
        has_packed_rows = any(name == "more" for name, *_ in connection.execute(columns, ("publications",)))
        return [f"the tables do not match schema version {version}"] if has_packed_rows else []

    tables = {name for (name,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
    problems = [f"table {table} is missing" for table in TABLES if table not in tables]
    indexes = "SELECT name FROM pragma_index_list(?, 'main') WHERE origin = 'c'"
    with closing(sqlite3.connect(":memory:")) as reference:
        reference.executescript(SCHEMA)
        for table in TABLES:
            for query in (columns, indexes):
                missing = set(reference.execute(query, (table,))) - set(connection.execute(query, (table,)))
                problems += [f"table {table} has a wrong definition of {name}" for name, *_ in sorted(missing)]

        # A missing trigger is created at the next start. The text of a damaged one may not be UTF-8.
        last_errors.create_table(reference)
        triggers = "SELECT CAST(sql AS BLOB) FROM sqlite_master WHERE type = 'trigger'"
        if set(connection.execute(triggers)) - set(reference.execute(triggers)):
            problems.append("a trigger has a wrong definition")
    return problems


def damaged_messages(connection: sqlite3.Connection) -> list[str]:
    """Return a description of the first few rows that fail their checksums."""
    damaged_rows = islice(find_mismatches(connection), SHOWN_MAX)
    return [f"row {', '.join(map(str, key))} of table {table.name} fails its checksum" for table, key in damaged_rows]


def find_inconsistencies(connection: sqlite3.Connection) -> list[str]:
    """Return the logical inconsistencies in a structurally intact file."""
    problems = []
    for description, query in CONSISTENCY_CHECKS.items():
        rows = connection.execute(f"{query} LIMIT {SHOWN_MAX}").fetchall()
        problems += [description.format(row[0]) for row in rows]
    return problems
