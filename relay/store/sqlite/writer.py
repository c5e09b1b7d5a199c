"""One transaction for everything that waits: what the writer thread does, without the thread.

::

    BEGIN IMMEDIATE ─▶ look up keys ─▶ write each ─▶ flush ─▶ trim ─▶ rows of channels and queues ─▶ COMMIT
         │ SQLITE_FULL: ROLLBACK, forget all rows in mind, once more with what needs room refused as ``Full``
         │ SQLITE_BUSY: ROLLBACK, all fail with ``Unavailable``
         ╰ anything else: StoreFailed, and the caller ends the process

Nothing is completed before COMMIT has returned, with ``synchronous = FULL`` after the sync of the log. Offsets and
numbers that a rolled-back transaction gave are given again: nobody has seen them.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Final

from relay.config.store import Store
from relay.errors import Full, InternalError, Unavailable
from relay.interfaces.records import HistoryAppend, QueuePut
from relay.store.age_clock import AgeClock
from relay.store.quota import StorageQuota
from relay.store.rollback_markers import RollbackMarkers
from relay.store.sqlite.bulk_statements import BulkStatement
from relay.store.sqlite.checkpoint import SELF_COPIED, Checkpointer
from relay.store.sqlite.errors import StoreFailed, is_busy, is_full, left_in_log
from relay.store.sqlite.free_space import FreeSpace
from relay.store.sqlite.history_writer import ChannelWriter
from relay.store.sqlite.idempotency import IdempotencyKeys
from relay.store.sqlite.ops import AppendOp, Op, PutOp
from relay.store.sqlite.queue_writer import QueueWriter
from relay.store.sqlite.retention import Trimmer
from relay.store.sqlite.row_cache import RowCache
from relay.store.sqlite.schema import ADVANCE

PAGE_SHARE: Final = 4096
"""What a row that changed in some page costs in the log, about: all of the page."""

UNFIT: Final = (OverflowError, UnicodeEncodeError)
"""Numbers over 63 bits, text that is not Unicode: they should have been refused where they came in."""

_SEEN: Final = BulkStatement(
    "INSERT INTO users VALUES {rows} ON CONFLICT (realm, user) DO UPDATE SET seen_ms = max(seen_ms, excluded.seen_ms)",
    3,
)


class SqliteCounters:
    """Plain counters, read at scrape time."""

    __slots__ = ("commits", "full", "messages")

    def __init__(self) -> None:
        self.commits = 0
        self.messages = 0  # appended, put and settled, the refused ones included
        self.full = 0  # transactions that met a full disk


class SqliteWriter:
    """The writing connection and all that goes with it; one thread at a time."""

    keys_class: type[IdempotencyKeys] = IdempotencyKeys
    room_class: type[FreeSpace] = FreeSpace

    def __init__(
        self,
        connection: sqlite3.Connection,
        path: str,
        options: Store,
        now_ms: Callable[[], int],
        random_bytes: Callable[[int], bytes],
        marks: RollbackMarkers,
        past: AgeClock,
    ) -> None:
        self.connection = self._connection = connection
        self._path = path
        self._now_ms = now_ms
        self.counters = SqliteCounters()
        self._marks = marks
        self._ticked = False
        self.copier = Checkpointer(path, marks.moment)
        self.budget = StorageQuota(0, options.realm_bytes_max)
        self.names = RowCache(connection, self.budget, random_bytes)
        self.keys = self.keys_class(connection, options.keys_max, past)
        self.room = self.room_class(connection, path, options.file_bytes_max)
        self.channels = ChannelWriter(connection, self.names, self.keys, self.room, options, past)
        self.queues = QueueWriter(connection, self.names, self.keys, self.room, options)
        self.trimmer = Trimmer(connection, self.names, self.channels, self.keys, options, past)
        self.logged_bytes = 0
        """About what went into the log; whoever copies it sets it back."""
        self.full = ""
        """Why the disk has no room, while it is so."""
        connection.execute(f"PRAGMA journal_size_limit = {options.wal_bytes * SELF_COPIED}")

    def run(self, ops: Sequence[Op]) -> None:
        """Do ``ops``, and some trimming, in one transaction. Afterwards each is stored or has an error.

        Raises ``StoreFailed``; then nobody knows about any of them.
        """
        ops = [op for op in ops if not op.refused]
        try:
            error = self._attempt(ops, "")
        except UNFIT as what:
            self._run_each(ops, what)
            return
        if error is None:
            self.full = ""
        elif is_full(error, self._path):
            self.counters.full += 1
            self.full = f"the store has no room: the disk of {self._path} is full"
            self.trimmer.give_up()
            for op in ops:
                op.reset()
            # What makes room may still be possible.
            error = self._attempt(ops, self.full) if ops else None
            if error is not None and is_full(error, self._path):
                for op in ops:
                    op.fail(Full(self.full))
                error = None
        if error is not None:
            if not is_busy(error):
                raise StoreFailed(f"{self._path}: {error}") from error
            for op in ops:
                op.fail(Unavailable(f"{self._path} is in use by another program"))

    def _run_each(self, ops: Sequence[Op], what: Exception) -> None:
        """One of ``ops`` holds a number or text that does not go into the file: find it, and do the others."""
        self._roll_back()
        if len(ops) > 1:
            for op in ops:
                self.run([op])
            return
        for op in ops:
            op.fail(InternalError(f"it cannot be stored: {what}", outcome="not_done"))

    def seen(self, batch: Sequence[tuple[str, str, int]]) -> None:
        """As ``IPresence.seen``, in a transaction."""
        rows = []
        for name, user, at_ms in batch:
            realm = self.names.realm(name, create=True)
            assert realm is not None
            rows.append((realm.number, user, at_ms))
        if not self.room.refusing:
            _SEEN.run(self._connection, rows)

    def tick(self) -> None:
        """Once in ``store.trim_interval_s``, in a transaction: look for what is to be trimmed. The next that changes
        something has the file's next moment."""
        self.trimmer.tick()
        self._ticked = True

    def checkpoint(self) -> None:
        """Copy the log into the file, as far as no reader needs it. Raises ``StoreFailed``."""
        self.copier.copy(self._connection, by_writer=True)

    def _attempt(self, ops: Sequence[Op], refusing: str) -> sqlite3.Error | None:
        """One transaction; the error after which nothing of it is stored."""
        connection = self._connection
        changes = connection.total_changes
        try:
            connection.execute("BEGIN IMMEDIATE")
            self.room.begin(refusing)
            self._look_up_keys(ops)
            self._write(ops)
            self.channels.flush()
            self.queues.flush()
            self.keys.flush()
            self.trimmer.step(self._now_ms())
            rows = self.names.flush()
            self._note()
            changed = connection.total_changes != changes
            self._commit(advancing=changed and (self._ticked or self.copier.idle))
        except sqlite3.Error as error:
            self._roll_back()
            if left_in_log(error):
                self._write_over()
            return error
        self.names.committed()
        self.keys.ended(committed=True)
        self.counters.commits += 1
        if changed:
            self.logged_bytes += (rows + 1) * PAGE_SHARE
        for op in ops:
            self.counters.messages += op.messages
            self.logged_bytes += op.size
        return None

    def _note(self) -> None:
        """Write what else belongs to the transaction, last before COMMIT."""

    def _write_over(self) -> None:
        """Keep a transaction that failed, and is whole in the log, from coming back after a crash: its place there is
        taken by another, which nobody misses and which may fail in the same way."""
        try:
            self._connection.execute("BEGIN IMMEDIATE")
            self._commit(advancing=True)
        except sqlite3.Error as error:
            if not left_in_log(error):
                raise StoreFailed(f"{self._path}: {error}") from error

    def _commit(self, *, advancing: bool) -> None:
        """COMMIT; with ``advancing`` the file's next moment is in it, so that there certainly is something for the log:
        SQLite writes nothing for rows that stay the same."""
        execute = self._connection.execute
        copier = self.copier
        moment = 0
        if advancing:
            moment = execute(ADVANCE).fetchone()[0]
            copier.begin(moment)
        copier.steps += 1
        try:
            execute("COMMIT")
        finally:
            copier.steps += 1
        if advancing:
            self._ticked = False
            copier.end()
            self._marks.write(moment, copier.synced)

    def _write(self, ops: Sequence[Op]) -> None:
        """Do ``ops`` in their order, but for one thing: appends and puts have nothing to do with one another, so each
        kind is done for many batches at once, until something of another kind comes."""
        appends: list[Sequence[HistoryAppend]] = []
        puts: list[Sequence[QueuePut]] = []
        for op in ops:
            if type(op) is AppendOp:
                appends.append(op.batch)
            elif type(op) is PutOp:
                puts.append(op.batch)
            else:
                self._write_batches(appends, puts)
                op.write(self)
        self._write_batches(appends, puts)

    def _write_batches(self, appends: list[Sequence[HistoryAppend]], puts: list[Sequence[QueuePut]]) -> None:
        if appends:
            self.channels.append(chain.from_iterable(appends))
            appends.clear()
        if puts:
            self.queues.put(chain.from_iterable(puts))
            puts.clear()

    def _look_up_keys(self, ops: Sequence[Op]) -> None:
        wanted: list[tuple[int, int, str]] = []
        for op in ops:
            if op.keyed:
                wanted += op.keys(self)
        if wanted:
            self.keys.look_up(wanted)

    def _roll_back(self) -> None:
        try:
            if self._connection.in_transaction:
                self._connection.execute("ROLLBACK")
            self.channels.rolled_back()
            self.queues.rolled_back()
            self.names.rolled_back()
            self.keys.ended(committed=False)
        except sqlite3.Error as error:
            raise StoreFailed(f"{self._path}: {error}") from error
