"""How a store notices that its file went back in time: by marks beside it (``relay.store.rollback_markers``).

The file's moment grows with what is stored: at each start and stop, and once a second between.

====================================================  ================================================================
what was done                                         what the next start finds
====================================================  ================================================================
the file alone put back, removed or changed           a mark of a later moment, or of another lineage
the file alone copied to another place                no mark
the directory copied back, or to another place        a mark in another inode; over the old one: the newer mark, too
a backup (``relay store backup``) put in place        lineage 0
an older file put under the log of a newer one        a moment before that at which the file had all of the log
a snapshot of the disk put back                       nothing: it cannot be told from a crash
====================================================  ================================================================

Then :func:`begin_anew`: what was stored since is lost, and nobody may take offsets and numbers that are given again
for those it knows.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
from typing import Final

from relay.errors import ConfigError
from relay.store.rollback_markers import MARK_SUFFIX, FileGeneration, RollbackMarkers
from relay.store.sqlite.checkpoint import log_bytes
from relay.store.sqlite.connection import connect
from relay.store.sqlite.schema import ADVANCE, FORGOTTEN

NUMBERS_SKIPPED: Final = 100_000_000_000
"""So much higher queues go on: more than they can have given since the copy was made, 10 000 a second for 100 days.
With numbers up to 2^53 there is room for 90 000 copies."""

_CURE: Final = "`relay store backup` makes whole copies"
_PLACE: Final = "SELECT name, value FROM counters WHERE name IN ('lineage', 'moment')"
_ANEW: Final = (
    "UPDATE channels SET epoch = lower(hex(randomblob(8)))",
    f"UPDATE queues SET last = last + {NUMBERS_SKIPPED}",
    # Queues that are not in the copy: new ones begin above this.
    f"INSERT INTO counters VALUES ('floor', {NUMBERS_SKIPPED})"
    f" ON CONFLICT (name) DO UPDATE SET value = value + {NUMBERS_SKIPPED}",
    f"INSERT INTO counters VALUES ('{FORGOTTEN}', 1) ON CONFLICT (name) DO UPDATE SET value = value + 1",
)


def place_of(connection: sqlite3.Connection) -> FileGeneration | None:
    """Where the file says that it is; None when it has never said so. Raises ``sqlite3.Error``."""
    found = dict(connection.execute(_PLACE))
    return FileGeneration(found["lineage"], found["moment"]) if "lineage" in found else None


def refuse_foreign_log(marks: RollbackMarkers) -> None:
    """Raise ``ConfigError`` when the file is older than its log: SQLite would mix the two, so this comes first."""
    found = [mark for _, mark in marks.read()]
    if not found or not log_bytes(marks.path) or not os.path.exists(marks.path):
        return
    last = max(found, key=lambda mark: mark.copied)
    with contextlib.suppress(sqlite3.Error):  # without its log a file may be unreadable, which is no harm
        place = _place_without_log(marks.path) or FileGeneration()
        if place.lineage != last.place.lineage or place.moment < last.copied:
            raise ConfigError(
                f"{marks.path} was put under a log that is not its own, {marks.path}-wal: put copies back with"
                f" `relay store restore`. If both are of one copy, remove {marks.path}{MARK_SUFFIX}*"
            )


def missing_log(connection: sqlite3.Connection, path: str) -> str:
    """What is wrong with the file at ``path``, beside which no log was, when it is a copy made while a node had it
    open: what that node had in its log is missing. '' when nothing is. Raises ``sqlite3.Error``."""
    row = connection.execute("SELECT value FROM counters WHERE name = 'in use'").fetchone()
    if row is None:  # an earlier relay's, which does not say
        if connection.execute("SELECT count(*) FROM realms").fetchone()[0]:
            return ""
        return f"nothing is in it, as in a copy that was made while a node had it open; {_CURE}"
    marks = RollbackMarkers(path)
    if not row[0] or (marks.are_here() and not marks.doubt(place_of(connection))):
        return ""
    return f"it was copied while a node had it open, without what was in the log; {_CURE}"


def next_moment(connection: sqlite3.Connection, lineage: int, *, in_use: bool, anew: bool = False) -> int:
    """Have the file say that it is of ``lineage``, whether it is in use, and that it is at its next moment, which is
    returned. ``anew``: see ``begin_anew``. Raises ``sqlite3.Error``."""
    execute = connection.execute
    execute("BEGIN IMMEDIATE")
    try:
        if anew:
            begin_anew(connection)
        execute("REPLACE INTO counters VALUES ('lineage', ?), ('in use', ?)", (lineage, int(in_use)))
        moment: int = execute(ADVANCE).fetchone()[0]
        execute("COMMIT")
    except BaseException:
        if connection.in_transaction:
            execute("ROLLBACK")
        raise
    return moment


def begin_anew(connection: sqlite3.Connection) -> None:
    """Give every channel another epoch, and have queues go on higher; in the caller's transaction."""
    for sql in _ANEW:
        connection.execute(sql)


def _place_without_log(path: str) -> FileGeneration | None:
    """What the file alone says. Nothing else here may have it open: closing it gives up their locks."""
    connection = connect(path, 0, without_log=True)
    try:
        return place_of(connection)
    finally:
        connection.close()
