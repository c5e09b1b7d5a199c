"""Writes batches of pending operations to SQLite, one transaction per batch. Threading is handled elsewhere.

::

    BEGIN IMMEDIATE ─▶ look up keys ─▶ write each ─▶ flush ─▶ trim ─▶ channel and queue rows ─▶ COMMIT
         │ SQLITE_FULL: ROLLBACK, clear the row cache, and retry, rejecting new data with ``Full``
         │ SQLITE_BUSY: ROLLBACK, and fail every operation with ``Unavailable``
         ╰ anything else: raise StoreFailed, and the caller terminates the process

No operation is reported as complete until COMMIT has returned. With ``synchronous = FULL``, the WAL has been synced by
then. Offsets and message numbers from a rolled-back transaction are reused, because no client has seen them.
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
from relay.store.sqlite.checkpoint import WRITER_CHECKPOINT_FACTOR, Checkpointer
from relay.store.sqlite.checksums import PAGE_BYTES, ChecksumBackfill
from relay.store.sqlite.errors import StoreFailed, is_busy, is_full, may_have_reached_wal
from relay.store.sqlite.free_space import DISK_IS_FULL, FreeSpace
from relay.store.sqlite.history_writer import ChannelWriter
from relay.store.sqlite.idempotency import IdempotencyKeys
from relay.store.sqlite.ops import AppendOp, Op, PutOp
from relay.store.sqlite.queue_writer import QueueWriter
from relay.store.sqlite.retention import Trimmer
from relay.store.sqlite.rollback_markers import increment_moment
from relay.store.sqlite.row_cache import RowCache

WAL_BYTES_PER_ROW: Final = 4096
"""Estimated WAL bytes per changed row: one whole page."""

UNSTORABLE_ERRORS: Final = (OverflowError, UnicodeEncodeError)
"""The exceptions that sqlite3 raises for integers of more than 63 bits and for invalid Unicode.

Input validation should have rejected such values earlier.
"""

_UPSERT_LAST_SEEN: Final = BulkStatement(
    "INSERT INTO users VALUES {rows} ON CONFLICT (realm, user) DO UPDATE SET seen_ms = max(seen_ms, excluded.seen_ms)",
    3,
)


class SqliteCounters:
    """The writer's statistics, which are read when metrics are collected."""

    __slots__ = ("commits", "disk_full_errors", "messages")

    def __init__(self) -> None:
        self.commits = 0
        self.messages = 0  # appended, put and settled, including rejected ones
        self.disk_full_errors = 0  # transactions that hit a full disk


class SqliteWriter:
    """Owns the write connection and the components that use it. Use it from one thread at a time."""

    keys_class: type[IdempotencyKeys] = IdempotencyKeys
    free_space_class: type[FreeSpace] = FreeSpace
    evicts_unused_rows = True

    def __init__(
        self,
        connection: sqlite3.Connection,
        path: str,
        options: Store,
        now_ms: Callable[[], int],
        random_bytes: Callable[[int], bytes],
        markers: RollbackMarkers,
        age_clock: AgeClock,
    ) -> None:
        self.connection = self._connection = connection
        self._path = path
        self._now_ms = now_ms
        self.counters = SqliteCounters()
        self._markers = markers
        self._is_counter_due = False

        self.checkpointer = Checkpointer(path, markers.counter)
        self.quota = StorageQuota(0, options.realm_bytes_max)
        self.row_cache = RowCache(connection, self.quota, random_bytes)
        self.keys = self.keys_class(connection, options.keys_max, age_clock)
        self.free_space = self.free_space_class(connection, path, options.file_bytes_max)
        self.channels = ChannelWriter(connection, self.row_cache, self.keys, self.free_space, options, age_clock)
        self.queues = QueueWriter(connection, self.row_cache, self.keys, self.free_space, options)
        self.trimmer = Trimmer(connection, self.row_cache, self.channels, self.keys, options, age_clock)
        self._backfill = ChecksumBackfill(connection)

        self.logged_bytes = 0
        """Estimated bytes written to the WAL. Reset when a checkpoint is requested."""
        self.disk_full_error = ""
        """An error message while the disk is full, otherwise ""."""
        connection.execute(f"PRAGMA journal_size_limit = {options.wal_bytes * WRITER_CHECKPOINT_FACTOR}")
        # Some builds of SQLite overwrite each freed page, so deleting would need as much space as the data had.
        connection.execute("PRAGMA secure_delete = FAST")

    def run(self, ops: Sequence[Op]) -> None:
        """Execute ``ops`` and trim some old data, in one transaction.

        Afterwards, each operation has either been stored or been given an error.

        Raises:
            StoreFailed: The outcome of all the operations is unknown.
        """
        ops = [op for op in ops if not op.is_refused]
        try:
            error = self._try_transaction(ops, "")
        except UNSTORABLE_ERRORS as cause:
            self._run_separately(ops, cause)
            return

        if error is None:
            self.disk_full_error = ""
        elif is_full(error, self._path):
            error = self._retry_on_full_disk(ops)

        if error is not None:
            if not is_busy(error):
                raise StoreFailed(f"{self._path}: {error}") from error
            for op in ops:
                op.fail(Unavailable("the store's file is in use by another program"))

    def _retry_on_full_disk(self, ops: Sequence[Op]) -> sqlite3.Error | None:
        """Run ``ops`` again while rejecting new data, because operations that free space may still succeed.

        Return the error if the transaction fails for any reason other than the full disk.
        """
        self.counters.disk_full_errors += 1
        self.disk_full_error = DISK_IS_FULL
        self.trimmer.cancel_tasks()
        self.checkpoint()  # The next transaction then reuses the space of the WAL.
        if not ops:
            return None

        for op in ops:
            op.reset()
        error = self._try_transaction(ops, self.disk_full_error)
        if error is None or not is_full(error, self._path):
            return error

        for op in ops:
            op.fail(Full(self.disk_full_error))
        return None

    def _run_separately(self, ops: Sequence[Op], error: Exception) -> None:
        """Retry ``ops`` one by one, to isolate the operation with a value that SQLite cannot store."""
        self._roll_back()
        if len(ops) > 1:
            for op in ops:
                self.run([op])
            return
        for op in ops:
            op.fail(InternalError(f"a value cannot be stored: {error}", outcome="not_done"))

    def forget_last_seen(self, realm: str) -> None:
        """Delete a realm's last-seen times in the current transaction."""
        self._connection.execute("DELETE FROM users WHERE realm = (SELECT id FROM realms WHERE name = ?)", (realm,))

    def record_last_seen(self, batch: Sequence[tuple[str, str, int]]) -> None:
        """Record last-seen times in the current transaction."""
        rows = []
        for name, user, at_ms in batch:
            realm = self.row_cache.get_realm(name, create=True)
            assert realm is not None
            rows.append((realm.number, user, at_ms))
        if not self.free_space.disk_full_error:
            _UPSERT_LAST_SEEN.run(self._connection, rows)

    def tick(self) -> None:
        """Schedule periodic trimming. Called in a transaction every ``store.trim_interval_s``.

        The next transaction that changes anything also increments the file's generation counter (``moment``), which
        ``relay.store.sqlite.rollback_markers`` uses to detect that the file was replaced by an older copy.
        """
        self.trimmer.tick()
        self.free_space.measure()  # Other programs use the disk too.
        if self.evicts_unused_rows:
            self.row_cache.tick()
        if self.free_space.bytes > PAGE_BYTES and not self.free_space.disk_full_error and self._backfill.step():
            self.logged_bytes += PAGE_BYTES
        self._is_counter_due = True

    def checkpoint(self) -> None:
        """Checkpoint as much of the WAL as readers allow. Raises ``StoreFailed``."""
        self.checkpointer.run_checkpoint(self._connection, by_writer=True)

    def _try_transaction(self, ops: Sequence[Op], refusal: str) -> sqlite3.Error | None:
        """Run one transaction. Return None if it committed, or the error that rolled it back."""
        connection = self._connection
        changes_before = connection.total_changes
        removed_before = self.trimmer.removed
        try:
            connection.execute("BEGIN IMMEDIATE")
            self.free_space.begin_transaction(refusal)
            self.trimmer.trim_before_writes()

            self._look_up_keys(ops)
            self._write(ops)
            self.channels.flush()
            self.queues.flush()
            self.keys.flush()

            self.trimmer.step(self._now_ms())
            rows = self.row_cache.flush()
            self._before_commit()
            has_changes = connection.total_changes != changes_before
            self._commit(advancing=has_changes and (self._is_counter_due or self.checkpointer.is_idle))
        except sqlite3.Error as error:
            self._roll_back()
            if may_have_reached_wal(error):
                self._overwrite_failed()
            return error

        self.row_cache.committed()
        if self.row_cache.needs_eviction:
            self.row_cache.evict(self.trimmer.pending_channels())
            connection.execute("PRAGMA shrink_memory")  # SQLite's own cache holds the pages of the same rows.
        self.keys.end_transaction(committed=True)
        self.counters.commits += 1
        if has_changes:
            self.logged_bytes += (rows + 1) * WAL_BYTES_PER_ROW
        if not ops or self.free_space.is_disk_low:
            # Rows that were stored together share pages, so this would cause needless checkpoints under load.
            self.logged_bytes += (self.trimmer.removed - removed_before) * WAL_BYTES_PER_ROW
        for op in ops:
            self.counters.messages += op.message_count
            self.logged_bytes += op.size
        return None

    def _before_commit(self) -> None:
        """Write additional state just before COMMIT. This is a hook for subclasses."""

    def _overwrite_failed(self) -> None:
        """Overwrite a transaction that reached the WAL in full although its COMMIT failed.

        Otherwise crash recovery would treat it as committed. A dummy transaction is written in its place. No harm is
        done if the dummy's COMMIT fails in the same way.
        """
        try:
            self._connection.execute("BEGIN IMMEDIATE")
            self._commit(advancing=True)
        except sqlite3.Error as error:
            if not may_have_reached_wal(error):
                raise StoreFailed(f"{self._path}: {error}") from error

    def _commit(self, *, advancing: bool) -> None:
        """Commit the transaction.

        If ``advancing`` is true, also increment the file's change counter. This guarantees that the
        commit writes to the WAL. SQLite writes nothing if no row has changed.
        """
        execute = self._connection.execute
        checkpointer = self.checkpointer
        counter = 0
        if advancing:
            counter = increment_moment(self._connection)
            checkpointer.before_commit(counter)

        checkpointer.commit_sequence += 1
        try:
            execute("COMMIT")
        finally:
            checkpointer.commit_sequence += 1

        if advancing:
            self._is_counter_due = False
            checkpointer.after_commit()
            self._markers.write(counter, checkpointer.synced_counter)

    def _write(self, ops: Sequence[Op]) -> None:
        """Execute ``ops`` in order.

        Channel appends and queue puts do not affect each other. A consecutive series of them is therefore merged into
        one batch of appends and one batch of puts.
        """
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
            self.channels.append(list(chain.from_iterable(appends)))
            appends.clear()
        if puts:
            self.queues.put(list(chain.from_iterable(puts)))
            puts.clear()

    def _look_up_keys(self, ops: Sequence[Op]) -> None:
        keys: list[tuple[int, int, str]] = []
        for op in ops:
            if op.has_keys:
                keys += op.idempotency_keys(self)
        if keys:
            self.keys.prefetch(keys)

    def _roll_back(self) -> None:
        try:
            if self._connection.in_transaction:
                self._connection.execute("ROLLBACK")
            self.channels.rolled_back()
            self.queues.rolled_back()
            self.trimmer.rolled_back()
            self.row_cache.rolled_back()
            self.keys.end_transaction(committed=False)
        except sqlite3.Error as error:
            raise StoreFailed(f"{self._path}: {error}") from error
