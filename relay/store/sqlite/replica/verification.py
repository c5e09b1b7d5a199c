"""Checks a replica's database in the background, and computes the digest that replicas compare.

Replicas trim at their own pace, so their files differ even when nothing is wrong. The digest therefore covers only the
state that must be identical on all replicas after the same log entry. That state consists of a running checksum of all
applied entries, each channel's epoch and highest offset, and each queue's unexpired messages.

The digest does not cover the contents of messages. Those come from the log entries, which the running checksum covers.
Any later change to a stored message is detected by that message's own checksum.
"""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Callable
from hashlib import blake2b
from typing import Any, Final

import msgspec

from relay.store.sqlite.checksums import MODULUS, ChecksumMismatch, find_mismatches
from relay.store.sqlite.errors import is_corrupt, primary_code
from relay.store.sqlite.tools.check import CONSISTENCY_CHECKS, REFERENCE_COUNTS

DIGEST_BYTES: Final = 16
PAGE_ROWS: Final = 10_000
STEPS_BETWEEN_POLLS: Final = 1_000_000
"""The number of SQLite instructions between checks for cancellation. That many take a few milliseconds."""

_PAGE: Final = (
    "SELECT json_group_array(json_array(realm, name, {columns})) FROM (SELECT * FROM {kind}_names n"
    " CROSS JOIN {kind}s o USING (realm, {kind}) WHERE (realm, name) > (:realm, :name) ORDER BY realm, name"
    f" LIMIT {PAGE_ROWS}) p"
)
_MESSAGES: Final = (
    f"(SELECT count(*) || ',' || ifnull(sum((number * (deliveries + 1) + due_ms % {MODULUS} + length(frame))"
    f" % {MODULUS}), 0) FROM {{table}} m WHERE m.realm = p.realm AND m.queue = p.queue AND m.generation = {{which}})"
)
_CHANNELS: Final = _PAGE.format(kind="channel", columns="epoch, last")
_QUEUES: Final = _PAGE.format(
    kind="queue",
    columns="last, paused, "
    + _MESSAGES.format(table="messages", which="p.generation AND (expires_ms = 0 OR expires_ms > :now)")
    + ", "
    + _MESSAGES.format(table="dead", which="p.dead_generation"),
)


def verify(connection: sqlite3.Connection) -> None:
    """Check a database's structure, counters and checksums. Raises ``sqlite3.Error`` at the first problem."""
    integrity = connection.execute("PRAGMA integrity_check(1)").fetchone()[0]
    if integrity != "ok":
        raise sqlite3.DatabaseError(" ".join(integrity.split()))

    for message, query in CONSISTENCY_CHECKS.items():
        # A wrong reference count follows from the log, so it is the same on every replica and no copy would fix it.
        if message == REFERENCE_COUNTS:
            continue
        row = connection.execute(f"{query} LIMIT 1").fetchone()
        if row:
            raise sqlite3.DatabaseError(message.format(row[0]))

    for table, key in find_mismatches(connection):
        raise ChecksumMismatch(f"row {key[0]} of table {table.name}")


def digest_of(connection: sqlite3.Connection) -> bytes:
    """Return the digest of the state that the connection's read transaction sees. Raises ``sqlite3.Error``."""
    chain, now_ms = connection.execute("SELECT chain, time_ms FROM log_place").fetchone()
    realms = connection.execute("SELECT json_group_array(json_array(id, name)) FROM realms").fetchone()[0]
    digest = blake2b(f"{chain} {now_ms} {realms}".encode(), digest_size=DIGEST_BYTES)

    for query in (_CHANNELS, _QUEUES):
        after: dict[str, Any] = {"realm": -1, "name": "", "now": now_ms}
        while True:
            (text,) = connection.execute(query, after).fetchone()
            rows = msgspec.json.decode(text)
            if not rows:
                break
            digest.update(text.encode())
            after["realm"], after["name"] = rows[-1][:2]
            if len(rows) < PAGE_ROWS:
                break
    return digest.digest()


def is_damage(error: sqlite3.Error) -> bool:
    """Return whether an error in reading a database is caused by its contents, and not by a lack of resources.

    SQLITE_ERROR counts as damage. It is the code of the errors that ``verify`` raises, and also of the error that
    occurs when a query reads a value of the wrong type.
    """
    is_unreadable = getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_IOERR_READ
    return is_unreadable or is_corrupt(error) or primary_code(error) == sqlite3.SQLITE_ERROR


class BackgroundReader:
    """Runs one long query at a time, on a connection and in a thread of its own.

    Args:
        connect: Opens a read-only connection.
        failed: Called with the error if a query fails. It may be called from any thread.
    """

    def __init__(self, connect: Callable[[], sqlite3.Connection], failed: Callable[[sqlite3.Error], object]) -> None:
        self.threaded = False
        """If false, queries run in the caller's thread. This is for tests and tools."""
        self._connect = connect
        self._on_error = failed
        self._thread: threading.Thread | None = None
        self._cancelled = False

    def run(self, query: Callable[[sqlite3.Connection], object], *, pinned: bool = False) -> None:
        """Cancel any running query, and start ``query``.

        If ``pinned`` is true, the query sees the database exactly as it is now, without any later commits.
        """
        self.cancel()
        self._cancelled = False

        connection = None
        try:
            connection = self._connect()
            connection.set_progress_handler(lambda: self._cancelled, STEPS_BETWEEN_POLLS)
            if pinned:
                connection.execute("BEGIN")
                connection.execute("SELECT count(*) FROM log_place").fetchone()
        except sqlite3.Error as error:
            if connection is not None:
                connection.close()
            self._on_error(error)
            return

        if self.threaded:
            self._thread = threading.Thread(target=self._run, args=(query, connection), name="store-check", daemon=True)
            self._thread.start()
        else:
            self._run(query, connection)

    def cancel(self) -> None:
        """Abort the running query, and wait until its connection is closed."""
        self._cancelled = True
        if self._thread is not None:
            self._thread.join()

    def _run(self, query: Callable[[sqlite3.Connection], object], connection: sqlite3.Connection) -> None:
        try:
            query(connection)
        except sqlite3.Error as error:
            self._on_error(error)
        finally:
            connection.close()
