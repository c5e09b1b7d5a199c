"""Detects that the SQLite file was rolled back, using the markers of ``relay.store.rollback_markers``.

The file stores a random ID, its *lineage*, and a counter, its *moment*. The moment increases at each start and stop,
and once a second while data is being written. Marker files next to the database record both values. At start-up, the
node compares the file with its markers::

    What happened                                          How it is detected
    Only the file was restored, removed or replaced.       A marker has a later moment or a different lineage.
    Only the file was copied to another place.             There is no marker.
    The whole directory was restored or copied.            A marker has the wrong inode, or a newer marker remains.
    A file from ``relay store backup`` was put in place.   The lineage is 0.
    An older file was placed next to a newer WAL.          Its moment is earlier than the last complete checkpoint.
    A snapshot of the whole disk was restored.             It is not detected, because it looks like a crash.

A rollback loses the data that was stored after the copy was made, so the offsets and message numbers of that data could
be assigned again. Clients must not mistake the new messages for ones that they have already seen. :func:`reset_epochs`
therefore gives every channel a new epoch (the ID of its history), and makes queue message numbers skip ahead. It also
records the time, to which a single node's fencing tokens and key revisions skip ahead.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
import time
from typing import Final

from relay.errors import ConfigError
from relay.store.rollback_markers import MARKER_SUFFIX, FileGeneration, RollbackMarkers
from relay.store.sqlite.checkpoint import wal_size
from relay.store.sqlite.connection import connect
from relay.store.sqlite.schema import PURGE_COUNTER

NUMBERS_SKIPPED: Final = 100_000_000_000
"""How far message numbers jump after a rollback.

The jump is larger than the range that a queue can have used since the copy was made (10,000 messages a second for 100
days). Numbers still stay below 2^53 after 90,000 rollbacks.
"""

ROLLBACK_TIME_COUNTER: Final = "rolled back"
"""The name of the counter that holds the Unix time of the latest rollback, in microseconds."""

_REMEDY: Final = "`relay store backup` makes complete copies"
_GENERATION: Final = "SELECT name, value FROM counters WHERE name IN ('lineage', 'moment')"
_RESET_EPOCHS: Final = (
    "UPDATE channels SET epoch = lower(hex(randomblob(8)))",
    f"UPDATE queues SET last = last + {NUMBERS_SKIPPED}",
    # Queues missing from the copy start above this number when they are created again.
    f"INSERT INTO counters VALUES ('floor', {NUMBERS_SKIPPED})"
    f" ON CONFLICT (name) DO UPDATE SET value = value + {NUMBERS_SKIPPED}",
    # The step is random, because clients may have seen the next few values before the rollback.
    f"INSERT INTO counters VALUES ('{PURGE_COUNTER}', 1 + abs(random() % 4294967296))"
    " ON CONFLICT (name) DO UPDATE SET value = value + excluded.value",
)


def generation_of(connection: sqlite3.Connection) -> FileGeneration | None:
    """Return the file's ID and counter (lineage and moment), or None if it has none. Raises ``sqlite3.Error``."""
    counters = dict(connection.execute(_GENERATION))
    if "lineage" not in counters:
        return None
    return FileGeneration(counters["lineage"], counters["moment"])


def check_wal_matches(markers: RollbackMarkers) -> None:
    """Raise ``ConfigError`` if the database file is older than its WAL.

    Call this before opening the database, or SQLite will apply the WAL to the wrong file.
    """
    existing = [marker for _, marker in markers.read()]
    if not existing or not wal_size(markers.path) or not os.path.exists(markers.path):
        return

    latest = max(existing, key=lambda marker: marker.checkpointed_counter)
    with contextlib.suppress(sqlite3.Error):  # a healthy file may be unreadable without its WAL
        generation = _generation_without_log(markers.path) or FileGeneration()
        if generation.lineage != latest.generation.lineage or generation.counter < latest.checkpointed_counter:
            raise ConfigError(
                f"{markers.path} does not match its write-ahead log, {markers.path}-wal: restore copies with"
                f" `relay store restore`. If both come from the same copy, remove {markers.path}{MARKER_SUFFIX}*"
            )


def describe_missing_wal(connection: sqlite3.Connection, path: str) -> str:
    """Check whether a file that has no WAL was copied from a running node, and so lacks recent commits.

    Return a description of the problem, or "". Raises ``sqlite3.Error``.
    """
    if connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'log_place'").fetchone():
        return ""  # A cluster replica does not record whether it is in use, and gets missing commits from Raft.

    row = connection.execute("SELECT value FROM counters WHERE name = 'in use'").fetchone()
    if row is None:  # Stored by relay 0.1: no such row.
        if connection.execute("SELECT count(*) FROM realms").fetchone()[0]:
            return ""
        return f"it is empty, probably because it was copied while a node had it open; {_REMEDY}"

    (is_in_use,) = row
    if not is_in_use:
        return ""

    markers = RollbackMarkers(path)
    if markers.exist() and not markers.rollback_reason(generation_of(connection)):
        return ""
    return f"it was copied while a node had it open, and lacks the data in its write-ahead log; {_REMEDY}"


def advance_counter(connection: sqlite3.Connection, lineage: int, *, in_use: bool, reset: bool = False) -> int:
    """Store the file's ID (``lineage``) and whether it is in use. Then increment its change counter and return it.

    If ``reset`` is true, also call ``reset_epochs``. Raises ``sqlite3.Error``.
    """
    execute = connection.execute
    execute("BEGIN IMMEDIATE")
    try:
        if reset:
            reset_epochs(connection)
        execute("REPLACE INTO counters VALUES ('lineage', ?), ('in use', ?)", (lineage, int(in_use)))
        counter = increment_moment(connection)
        execute("COMMIT")
    except BaseException:
        if connection.in_transaction:
            execute("ROLLBACK")
        raise
    return counter


def increment_moment(connection: sqlite3.Connection) -> int:
    """Increment the file's change counter in the caller's transaction, and return its new value."""
    connection.execute("INSERT INTO counters VALUES ('moment', 1) ON CONFLICT (name) DO UPDATE SET value = value + 1")
    moment: int = connection.execute("SELECT value FROM counters WHERE name = 'moment'").fetchone()[0]
    return moment


def reset_epochs(connection: sqlite3.Connection) -> None:
    """Give every channel a new epoch and skip message numbers ahead, in the caller's transaction."""
    for sql in _RESET_EPOCHS:
        connection.execute(sql)
    record_rollback_time(connection)


def record_rollback_time(connection: sqlite3.Connection) -> None:
    """Record that writes have been lost now, so that fencing tokens and revisions skip ahead at the next start."""
    connection.execute("REPLACE INTO counters VALUES (?, ?)", (ROLLBACK_TIME_COUNTER, time.time_ns() // 1000))


def last_rollback_us(path: str) -> int:
    """Return when the store at ``path`` was last rolled back, or 0 if it never was. Raises ``sqlite3.Error``."""
    if not os.path.exists(path):
        return 0
    with contextlib.closing(connect(path, 0, readonly=True)) as connection:
        row = connection.execute("SELECT value FROM counters WHERE name = ?", (ROLLBACK_TIME_COUNTER,)).fetchone()
    return 0 if row is None else int(row[0])


def _generation_without_log(path: str) -> FileGeneration | None:
    """Read the lineage and moment from the main database file, ignoring its WAL.

    Call this only while no other connection is open. With POSIX locks, closing any descriptor for a file releases every
    lock that the process holds on that file.
    """
    connection = connect(path, 0, without_log=True)
    try:
        return generation_of(connection)
    finally:
        connection.close()
