"""The reactor-side API of the SQLite store. A write is acknowledged only after it is on disk.

::

             reactor                        writer or reader thread       reactor
    writes   submit ──────▶ waiting ──────▶ run_writes ─▶ SqliteWriter ─▶ complete ─▶ done(batch), in order
    reads    submit_read ─▶ pending_reads ▶ run_read ───▶ SqliteReader ─▶ answered ─▶ done(result), in order

``open`` is called in the node's start-up thread, before any listener starts. Tests can drive the same code without
threads through ``run_once``. See ``docs/internals/storage.md`` for guarantees, limits and measurements.
"""

from __future__ import annotations

import sqlite3
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from zope.interface import implementer

from relay.config.store import Store
from relay.errors import Full, RelayError, Unavailable
from relay.interfaces import IPresence, IQueueStore, IRunHistory
from relay.interfaces.capacity import Capacity
from relay.interfaces.problems import Problem
from relay.interfaces.records import (
    HistoryAppend,
    HistoryQuery,
    HistoryResult,
    QueueItem,
    QueuePut,
    QueueSettlement,
    QueueState,
)
from relay.interfaces.space import Owner
from relay.interfaces.storage import IHistoryCatalog
from relay.store.age_clock import AgeClock
from relay.store.quota import history_channels_capacity, realm_capacities
from relay.store.sqlite.checkpoint import has_wal_reset_bug, wal_size
from relay.store.sqlite.connection import connect
from relay.store.sqlite.errors import StoreFailed, is_corrupt, is_interrupted
from relay.store.sqlite.file import StoreFile, describe_damage, end_process
from relay.store.sqlite.free_space import find_largest_owners, room_problems
from relay.store.sqlite.last_values import SqliteLastValues
from relay.store.sqlite.ops import AppendOp, CallOp, Op, PutOp, SettleOp
from relay.store.sqlite.reader import ReadOp, SqliteReader
from relay.store.sqlite.replica.verification import BackgroundReader, is_damage, verify
from relay.store.sqlite.rollback_markers import NUMBERS_SKIPPED
from relay.store.sqlite.sessions import AppendWithRedoOp, SqliteSessions
from relay.store.sqlite.threads import SqliteThreads
from relay.store.sqlite.tools.check import LOG_BYTES_MAX
from relay.store.sqlite.writer import SqliteWriter

WAL_WARNING_FACTOR: Final = 16
"""Log a warning when the WAL exceeds this multiple of ``store.wal_bytes``."""
VERIFY_INTERVAL_MS: Final = 86_400_000
"""The interval at which the whole file is verified. That also happens after each start."""
DAMAGE_LOGGED_MAX: Final = 100
LARGEST_EVERY: Final = 10
"""The number of ticks between two searches for the largest channels and queues, which read all their names."""

log = Logger()


class SqliteStore:
    """A SQLite file that provides the ``history``, ``queues``, ``presence``, ``last_values`` and ``sessions`` stores.

    Args:
        now_ms: Returns Unix time in milliseconds. Called from any thread.
        age_clock: Tracks clock steps. If omitted, ``now_ms`` is assumed never to jump.
        on_fatal: Called, from any thread, with an error that makes the file unusable. The default callback exits the
            process.
    """

    file_class: type[StoreFile] = StoreFile
    writer_class: type[SqliteWriter] = SqliteWriter
    wal_growth_cause = "another program has been reading the store"
    """The likely cause that is given in the warning about a WAL that has grown too large."""

    def __init__(
        self,
        path: str,
        options: Store,
        now_ms: Callable[[], int],
        random_bytes: Callable[[int], bytes],
        *,
        age_clock: AgeClock | None = None,
        on_fatal: Callable[[BaseException], object] = end_process,
    ) -> None:
        self.path = path
        self.options = options
        self.history = SqliteHistory(self)
        self.queues = SqliteQueues(self)
        self.presence = SqlitePresence(self)
        self.last_values = SqliteLastValues(self)
        self.sessions = SqliteSessions(self)

        self.pending_writes: deque[Op] = deque()
        self.pending_reads: deque[ReadOp] = deque()
        self.before_write: Callable[[], object] = lambda: None
        """Called before a write is queued, so that writes which have been held back can go ahead of it."""
        self.fatal_error: BaseException | None = None
        self.damage = ""
        """A message that names the file once damage has been found in it, otherwise ""."""
        self.largest: list[Owner] = []
        """The largest channels and queues. They are kept up to date only while a problem names them."""

        self._now_ms = now_ms
        self._age_clock = age_clock or AgeClock(now_ms, now_ms)
        self._random_bytes = random_bytes
        self._on_fatal = on_fatal
        self._file = self.file_class(path, options.cache_bytes)
        self._connections: list[sqlite3.Connection] = []
        self._writer: SqliteWriter | None = None
        self._reader: SqliteReader | None = None
        self._threads: SqliteThreads | None = None
        self._verifier = BackgroundReader(self._connect_readonly, self._query_failed)
        self._verify_at_ms = 0
        self._logged_damage: set[str] = set()

        self.waiting_bytes = 0
        self._refused_bytes = 0
        self._stopped: Deferred[None] | None = None
        self._full_logged = False
        self._wal_warned = False
        self._full_count_at_last_tick = 0
        self._ticks_while_low = 0

    # --- lifecycle ------------------------------------------------------------------------------------------------

    def open(self) -> None:
        """Open or create the file. Raises ``ConfigError``."""
        connection = self._file.open()
        try:
            self._attach_connection(connection)
            self._load(connection)
        except sqlite3.Error as error:
            self._close()
            raise self._file.to_config_error(error) from None

        if self._file.rollback_reason:
            log.warn(
                "{path} was rolled back ({why}): data stored since then is lost; every channel starts a new epoch,"
                " and queue message numbers skip ahead by {skipped}",
                path=self.path,
                why=self._file.rollback_reason,
                skipped=NUMBERS_SKIPPED,
            )

        if self.file_class is StoreFile and has_wal_reset_bug(sqlite3.sqlite_version_info):
            # Not a warning: relay avoids the bug, and most systems have one of these versions.
            log.debug(
                "SQLite {version} has the WAL-reset bug, so no other program may write to {path} while the node runs",
                version=sqlite3.sqlite_version,
                path=self.path,
            )

    def start(self, call_in_loop: Callable[..., object]) -> None:
        """Start the store's threads. ``call_in_loop`` acts like ``reactor.callFromThread``."""
        self._verifier.threaded = True
        self._threads = SqliteThreads(self, self.options.wal_bytes, call_in_loop)
        self._threads.start()

    def _attach_connection(self, connection: sqlite3.Connection) -> None:
        """Create the writer on ``connection``, and open the connections of the reader and the checkpointer."""
        self._connections.append(connection)
        self._writer = self.writer_class(
            connection, self.path, self.options, self._now_ms, self._random_bytes, self._file.markers, self._age_clock
        )
        self._connections.append(self._file.connect_reader())
        self._reader = SqliteReader(self._connections[-1], self._now_ms, self.report_damage)
        self._connections.append(self._file.checkpoint_connection())

    def connect_reader(self) -> sqlite3.Connection:
        """Open another read-only connection, which the caller must close."""
        return self._file.connect_reader()

    def _load(self, connection: sqlite3.Connection) -> None:
        """Read the data that the node keeps in memory."""
        self.last_values.open(connection)
        self.sessions.open(connection)

    def stop(self) -> Deferred[None]:
        """Reject new operations, write the pending ones and close. The Deferred fires when the file is closed."""
        stopped: Deferred[None] = Deferred()
        if self._stopped is not None:
            self._stopped.chainDeferred(stopped)
            return stopped

        self.presence.flush()
        self._stopped = Deferred()
        self._stopped.chainDeferred(stopped)
        if self._threads is not None:
            self._threads.stop()
        else:
            self._close()
            self._stopped.callback(None)
        return stopped

    @property
    def is_open(self) -> bool:
        """Whether ``open`` has succeeded."""
        return self._writer is not None

    @property
    def writer(self) -> SqliteWriter:
        """The writer, for use in the writer thread."""
        assert self._writer is not None, "the store is not open"
        return self._writer

    @property
    def reader(self) -> SqliteReader:
        """The reader, for use in the reader thread."""
        assert self._reader is not None, "the store is not open"
        return self._reader

    def statistics(self) -> dict[str, int]:
        """Return statistics, or {} before ``open``. ``room_bytes`` is the space left for new messages."""
        writer = self._writer
        if writer is None:
            return {}
        counters = writer.counters
        return {
            "commits": counters.commits,
            "messages": counters.messages,
            "refusals": counters.disk_full_errors,
            "full": int(bool(writer.disk_full_error)),
            "waiting_bytes": self.waiting_bytes,
            "room_bytes": writer.free_space.room_bytes,
            "log_bytes": wal_size(self.path),
        }

    def capacities(self) -> Iterator[Capacity]:
        """Yield the limits that all realms share, unless the store is closed."""
        writer = self._writer
        if writer is not None:
            yield history_channels_capacity(writer.row_cache.channel_count, self.options.channels_max)
            yield from realm_capacities(writer.quota.realms, self.options.realm_bytes_max)

    def find_largest(self, is_needed: bool) -> None:
        """Refresh ``largest`` now and then. Call this at every tick."""
        if not is_needed:
            self._ticks_while_low = 0
            self.largest = []
            return

        def found(owners: list[Owner]) -> None:
            self.largest = owners

        if self._ticks_while_low % LARGEST_EVERY == 0:
            self.submit_read(ReadOp(lambda reader: reader.in_snapshot(find_largest_owners), found, lambda error: []))
        self._ticks_while_low += 1

    def tick(self) -> None:
        """Schedule trimming and write last-seen times. Called every ``store.trim_interval_s``."""
        self.presence.flush()
        self._log_space_available()
        self._warn_if_wal_large()
        self._verify_if_due()
        self.submit(CallOp(lambda writer: writer.tick(), None))

    def run_once(self) -> None:
        """Run all pending operations in the calling thread. This is for tests and tools."""
        while self.has_work():
            ops = self.next_batch()
            self.run_writes(ops)
            self.complete_writes(ops)
        while self.pending_reads:
            op = self.pending_reads.popleft()
            self.run_read(op)
            self.complete_reads([op])

    # --- damage ---------------------------------------------------------------------------------------------------

    def verify(self) -> None:
        """Start checking the whole file in the background."""
        self.submit(CallOp(lambda writer: self._verifier.run(verify), None))

    def report_damage(self, error: sqlite3.Error) -> None:
        """Log and record damage that leaves the rest of the file usable. This may be called from any thread."""
        message = describe_damage(self.path, str(error))
        self.damage = self.damage or message
        if message not in self._logged_damage and len(self._logged_damage) < DAMAGE_LOGGED_MAX:
            self._logged_damage.add(message)
            log.error("{damage}", damage=message)

    def _verify_if_due(self) -> None:
        if self._threads is None:
            return
        if wal_size(self.path) > LOG_BYTES_MAX:
            # SQLite cannot reset the WAL during a long read.
            self.submit(CallOp(lambda writer: self._verifier.cancel(), None))
        elif self._now_ms() >= self._verify_at_ms:
            self._verify_at_ms = self._now_ms() + VERIFY_INTERVAL_MS
            self.verify()

    def _query_failed(self, error: sqlite3.Error) -> None:
        if is_damage(error):
            self.report_damage(error)
        elif self._stopped is None or not is_interrupted(error):
            log.warn("{path} could not be verified: {error}", path=self.path, error=str(error))

    def _connect_readonly(self) -> sqlite3.Connection:
        return connect(self.path, self.options.cache_bytes // 2, readonly=True)

    # --- the loop's side ------------------------------------------------------------------------------------------

    def submit(self, op: Op) -> None:
        """Queue a write operation.

        If more than ``store.waiting_bytes_max`` bytes are pending, the operation is rejected. A rejected operation is
        never executed, but it passes through the queue so that its error is reported after the earlier results. If the
        rejected operations in the queue exceed that limit too, further rejections are reported immediately.
        """
        if self._stopped is not None or self.fatal_error is not None:
            op.fail(Unavailable("the store is closed"))
            op.complete()
            return

        self.before_write()
        limit = self.options.waiting_bytes_max
        if self.waiting_bytes + op.size > limit and self.waiting_bytes:
            op.is_refused = True
            op.fail(Full(f"the store is slow: {self.waiting_bytes} bytes are waiting for the disk; try again later"))
            if self._refused_bytes + op.size > limit:
                op.complete()
                return
            self._refused_bytes += op.size
        else:
            self.waiting_bytes += op.size

        self.pending_writes.append(op)
        if self._threads is not None:
            self._threads.wake_writer()

    def submit_read(self, op: ReadOp) -> None:
        """Queue a read operation."""
        if self._stopped is not None or self.fatal_error is not None:
            op.fail(Unavailable("the store is closed"))
            op.complete()
            return
        self.pending_reads.append(op)
        if self._threads is not None:
            self._threads.wake_reader()

    def complete_writes(self, ops: Sequence[Op]) -> None:
        """Report the results of finished write operations to their submitters."""
        for op in ops:
            if op.is_refused:
                self._refused_bytes -= op.size
            else:
                self.waiting_bytes -= op.size

        for op in ops:
            try:
                op.complete()
            except Exception:  # noqa: BLE001 - one failing callback must not block the others
                log.failure("error in the callback of a store write")

        full = self.writer.disk_full_error
        if full and not self._full_logged:
            self._full_logged = True
            log.error("{path}: {full}; new data is rejected until space is freed", path=self.path, full=full)

    def complete_reads(self, reads: Sequence[ReadOp]) -> None:
        """Report the results of finished read operations to their callers."""
        for op in reads:
            try:
                op.complete()
            except Exception:  # noqa: BLE001 - one failing callback must not block the others
                log.failure("error in the callback of a store read")

    def on_threads_stopped(self) -> None:
        """Close the file after the threads have exited, failing any operations left over from a fatal error."""
        writes = [*self.pending_writes]
        self.pending_writes.clear()
        for op in writes:
            if not op.is_refused:
                op.fail(Unavailable("the store has failed"))
        self.complete_writes(writes)

        reads = [*self.pending_reads]
        self.pending_reads.clear()
        for read in reads:
            read.fail(Unavailable("the store has failed"))
        self.complete_reads(reads)

        self._close()
        if self._stopped is not None:
            self._stopped.callback(None)

    # --- the threads' side ----------------------------------------------------------------------------------------

    def has_work(self) -> bool:
        """Return whether there are pending writes or enough trimming to justify a transaction."""
        if self.pending_writes:
            return True
        return self._writer is not None and self._writer.trimmer.has_work and self._stopped is None

    def next_batch(self) -> list[Op]:
        """Dequeue the operations for the next transaction. If there are none, the transaction only trims old data."""
        ops: list[Op] = []
        messages_left = self.options.commit_messages_max
        waiting = self.pending_writes
        while waiting:
            messages = waiting[0].message_count
            if ops and messages > messages_left:
                break
            messages_left -= messages
            ops.append(waiting.popleft())
        return ops

    def run_writes(self, ops: Sequence[Op]) -> None:
        """Execute the operations that ``next_batch`` returned. Raises ``StoreFailed``."""
        self.writer.run(ops)

    def run_read(self, op: ReadOp) -> None:
        """Execute a read, which skips and reports damaged messages. Raises ``sqlite3.Error``."""
        op.run(self.reader)

    def run_checkpoint(self) -> int:
        """Checkpoint the WAL while the writer continues, and return the WAL's size in bytes."""
        return self.writer.checkpointer.run_checkpoint(self._connections[-1], by_writer=False)

    def fail(self, error: BaseException) -> None:
        """Mark the file as unusable and call ``on_fatal``."""
        cause = error.__cause__ or error
        if is_corrupt(cause):
            error = StoreFailed(describe_damage(self.path, str(cause)))
        if self.fatal_error is None:
            self.fatal_error = error
        self._on_fatal(error)

    def _close(self) -> None:
        self._verifier.cancel()
        if self._connections and self._writer is not None and self.fatal_error is None:
            self._file.mark_clean_shutdown(self._connections[0])
        for connection in self._connections:
            connection.close()
        self._connections.clear()
        self._file.close()

    def _log_space_available(self) -> None:
        """Log that disk space is available again.

        The message is logged only after a whole tick has passed without a full-disk error, because small writes can
        succeed while large ones still fail.
        """
        if self._writer is None:
            return
        full_count = self._writer.counters.disk_full_errors
        if self._full_logged and full_count == self._full_count_at_last_tick and not self._writer.disk_full_error:
            self._full_logged = False
            log.info("the disk of {path} has free space again", path=self.path)
        self._full_count_at_last_tick = full_count

    def _warn_if_wal_large(self) -> None:
        """Log a warning each time the WAL becomes too large, which means that SQLite is not resetting it."""
        size = wal_size(self.path)
        is_oversized = size > self.options.wal_bytes * WAL_WARNING_FACTOR
        if is_oversized and not self._wal_warned:
            log.warn(
                "{path}-wal has grown to {size} bytes: {readers} for a long time, and the log cannot be reset until it"
                " finishes",
                path=self.path,
                size=size,
                readers=self.wal_growth_cause,
            )
        self._wal_warned = is_oversized


def space_problems(stores: Sequence[SqliteStore], reports_disk: bool = True) -> list[Problem]:
    """Return the problems of some stores that are filling up their files, or the disk that they share."""
    measurements = [store.writer.free_space.measurement for store in stores if store.is_open]
    return list(room_problems(measurements, [owner for store in stores for owner in store.largest], reports_disk))


def tick_together(stores: Sequence[SqliteStore]) -> None:
    """Run the periodic work of the stores that share a disk."""
    is_filling_up = bool(space_problems(stores))
    for store in stores:
        store.find_largest(is_needed=is_filling_up)
        store.tick()


@implementer(IRunHistory, IHistoryCatalog)
class SqliteHistory:
    """The SQLite implementation of ``IHistory``."""

    omission = ""

    def __init__(self, store: SqliteStore) -> None:
        self._store = store

    def append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        redo = self._store.sessions.plan_redo(batch)
        self._store.submit(AppendOp(batch, done) if redo is None else AppendWithRedoOp(batch, done, redo))

    def takes_run(self, realm: str, channel: str, count: int, size: int) -> bool:
        return True

    def read(self, wanted: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        self._store.submit_read(
            ReadOp(
                lambda reader: reader.read(wanted),
                done,
                lambda error: HistoryResult(epoch="", first=1, last=0, error=error),
            )
        )

    def purge(self, realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        self._store.submit(CallOp(lambda writer: writer.channels.purge(realm, channel), done))

    def names(self, realm: str, after: str, done: Callable[[tuple[Sequence[str], str] | RelayError], None]) -> None:
        self._store.submit_read(ReadOp(lambda reader: reader.channel_names(realm, after), done, _identity))

    def count_by_realm(self, done: Callable[[dict[str, int] | RelayError], None]) -> None:
        self._store.submit_read(ReadOp(lambda reader: reader.count_channels_by_realm(), done, _identity))

    def refresh(self) -> None:
        """Do nothing, because every answer is current."""

    def counts(self, realm: str, names: Sequence[str], done: Callable[[dict[str, int] | RelayError], None]) -> None:
        self._store.submit_read(ReadOp(lambda reader: reader.channel_counts(realm, names), done, _identity))


@implementer(IQueueStore)
class SqliteQueues:
    """The SQLite implementation of ``IQueueStore``."""

    def __init__(self, store: SqliteStore) -> None:
        self._store = store

    def put(self, batch: Sequence[QueuePut], done: Callable[[Sequence[QueuePut]], None]) -> None:
        self._store.submit(PutOp(batch, done))

    def settle(
        self, batch: Sequence[QueueSettlement], done: Callable[[Sequence[QueueSettlement]], None] | None
    ) -> None:
        self._store.submit(SettleOp(batch, done))

    def load(
        self,
        realm: str,
        queue: str,
        after: int,
        limit: int,
        dead: bool,
        done: Callable[[Sequence[QueueItem] | RelayError], None],
    ) -> None:
        self._store.submit_read(
            ReadOp(lambda reader: reader.load(realm, queue, after, limit, dead=dead), done, _identity)
        )

    def states(self, done: Callable[[Sequence[QueueState] | RelayError], None]) -> None:
        self._store.submit_read(ReadOp(lambda reader: reader.states(), done, _identity))

    def purge(self, realm: str, queue: str, dead: bool, done: Callable[[int | RelayError], None]) -> None:
        self._store.submit(CallOp(lambda writer: writer.queues.purge(realm, queue, dead=dead), done))

    def pause(self, realm: str, queue: str, paused: bool, done: Callable[[RelayError | None], None]) -> None:
        self._store.submit(CallOp(lambda writer: writer.queues.pause(realm, queue, paused=paused), done))


@implementer(IPresence)
class SqlitePresence:
    """The SQLite implementation of ``IPresence``. Updates are readable at once and written on the next tick."""

    def __init__(self, store: SqliteStore) -> None:
        self._store = store
        self._unwritten: dict[tuple[str, str], int] = {}
        self._writing: list[dict[tuple[str, str], int]] = []

    def seen(self, batch: Sequence[tuple[str, str, int]]) -> None:
        """Record a batch of (realm, user, time in ms) last-seen entries."""
        unwritten = self._unwritten
        for realm, user, at_ms in batch:
            unwritten[realm, user] = max(at_ms, unwritten.get((realm, user), 0))
        if len(unwritten) >= self._store.options.commit_messages_max:
            self.flush()

    def forget(self, realm: str, done: Callable[[RelayError | None], None]) -> None:
        """Delete the times of all users of a realm."""
        self.flush()
        self._store.submit(CallOp(lambda writer: writer.forget_last_seen(realm), done))

    def last_seen(self, realm: str, user: str, done: Callable[[int | RelayError], None]) -> None:
        """Call ``done`` with the user's last-seen time in ms, or 0 if it is unknown."""
        for unwritten in (self._unwritten, *reversed(self._writing)):
            at_ms = unwritten.get((realm, user))
            if at_ms is not None:
                done(at_ms)
                return
        self._store.submit_read(ReadOp(lambda reader: reader.last_seen(realm, user), done, _identity))

    def flush(self) -> None:
        """Submit all buffered updates for writing."""
        if not self._unwritten:
            return
        writing = self._unwritten
        self._unwritten = {}
        self._writing.append(writing)
        rows = [(realm, user, at_ms) for (realm, user), at_ms in writing.items()]

        def done(_: object) -> None:
            self._writing.remove(writing)

        self._store.submit(CallOp(lambda writer: writer.record_last_seen(rows), done))


def _identity(error: Any) -> Any:
    return error
