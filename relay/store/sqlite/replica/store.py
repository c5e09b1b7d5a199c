"""The SQLite replica of a Raft group's histories and queues, kept on each node of a cluster.

``apply`` passes each entry that Raft has committed to the writer thread. The writer stores a batch of entries in one
SQLite transaction, together with the log index of the batch's last entry. The results are reported in log order.

To copy a replica to another node, ``export`` reads the file in chunks, in a separate thread. The other node stores the
chunks with ``receive``, and replaces its own file with ``restore``.

The Raft log already makes every entry durable, so SQLite transactions are not synced to disk before their results are
reported. After a power failure, the file may lack the latest entries, which are then applied again from the log. The
file is synced before the log is compacted.

Because the log is durable, most publications do not even have to wait for a SQLite transaction. If the writer thread is
idle, they are given their offsets in memory and reported at once (see ``ReplicaWriter.try_buffer``). These *buffered*
entries are written by the next transaction. Any read starts that transaction, and so does any write that cannot be
buffered. A read therefore sees every entry that has been reported.

Once damage is found, by a query or by the periodic verification, all reads and writes fail until ``restore`` has
replaced the file with a copy from another node.

Publications are buffered only if their channels are cached and they have no idempotency keys. The buffer is also
written when it reaches 1 MiB, and every ``store.trim_interval_s``.
"""

from __future__ import annotations

import contextlib
import errno
import os
import sqlite3
import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from itertools import chain, pairwise
from typing import Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.config.store import Store
from relay.errors import ConfigError, Unavailable
from relay.interfaces.capacity import Capacity
from relay.interfaces.records import HistoryAppend
from relay.interfaces.slot_commands import ReportRoom
from relay.interfaces.space import Room
from relay.store.age_clock import AgeClock
from relay.store.quota import realm_capacities
from relay.store.sqlite.errors import StoreFailed, is_corrupt, is_interrupted
from relay.store.sqlite.file import StoreFile, create_metadata_indexes, describe_damage, end_process
from relay.store.sqlite.last_values import ReplicaLastValues
from relay.store.sqlite.metadata import POSITION_INDEX
from relay.store.sqlite.ops import CallOp, Op
from relay.store.sqlite.reader import ReadOp
from relay.store.sqlite.replica import snapshots
from relay.store.sqlite.replica.expiry import INDEX, ExpirySearch
from relay.store.sqlite.replica.sessions import TABLES, ReplicaSessions
from relay.store.sqlite.replica.verification import BackgroundReader, digest_of, is_damage, verify
from relay.store.sqlite.replica.writer import POSITION_COLUMNS, POSITION_TABLE, EntryOp, ReplicaWriter
from relay.store.sqlite.schema import PURGE_COUNTER
from relay.store.sqlite.store import SqliteStore
from relay.store.sqlite.tools.replace import remove_database

DAMAGED_SUFFIX: Final = ".damaged"
"""The suffix added to the name of a file that cannot be opened. The file is kept until another node sends a copy."""
DIVERGED_SUFFIX: Final = ".diverged"
"""The suffix of the last file that was replaced after a divergence. It may hold data that no other node has."""
OLDER_DIVERGED_MAX: Final = 2
"""How many earlier diverged files are kept as well. They are numbered from 1, newest first."""
REBUILDING: Final = "this node's copy of the data is damaged and is being rebuilt; try again, or use another node"
NAMES_MAX: Final = 10_000_000
"""The maximum number of channels, and also of queues, in one Raft group.

It is a constant rather than a setting, because all nodes must enforce the same limit.
"""
REPLICA_SHARE_DIVISOR: Final = 4
"""Each replica gets 1/``REPLICA_SHARE_DIVISOR`` of the page cache and of the limit on pending writes."""
IDLE_MAX: Final = 1000
"""Maximum number of idle channels returned by one query."""
BUFFERED_BYTES_MAX: Final = 1 << 20
"""Buffered entries are written once their total size reaches this value, or else at the next ``tick``."""
COPY_REPORT_TICKS: Final = 5
"""For how many ticks a refused copy is reported. Raft asks again much sooner."""
_UNLIMITED: Final = 1 << 60

log = Logger()


def options_for(options: Store) -> Store:
    """Return the store options for a replica. Local limits are disabled, since they could make replicas diverge."""
    return msgspec.structs.replace(
        options,
        realm_bytes_max=0,
        waiting_bytes_max=_UNLIMITED,
        channels_max=NAMES_MAX,
        queues_max=NAMES_MAX,
        keys_max=_UNLIMITED,
        channel_idle_s=1e12,
        cache_bytes=max(1, options.cache_bytes // REPLICA_SHARE_DIVISOR),
    )


def _move_database(source: str, target: str) -> None:
    """Rename a closed database and its write-ahead log, replacing any database at ``target``."""
    remove_database(target)
    for suffix in ("-wal", ""):
        with contextlib.suppress(FileNotFoundError):
            os.replace(source + suffix, target + suffix)
    remove_database(source)


class ReplicaFile(StoreFile):
    """A replica's database file, which may safely be rolled back or lost."""

    can_shrink = True

    def set_aside(self, new_suffix: str) -> None:
        """Rename the closed file, so that ``open`` creates an empty one."""
        _move_database(self.path, self.path + new_suffix)

    def set_aside_diverged(self) -> None:
        """Set the closed file aside, and renumber the earlier diverged files. If no name is free, delete the oldest."""
        newest = self.path + DIVERGED_SUFFIX
        paths = [self.path, newest, *(f"{newest}.{number}" for number in range(1, OLDER_DIVERGED_MAX + 1))]
        moves = []
        for source, target in pairwise(paths):
            if not os.path.exists(source):
                break
            moves.append((source, target))
        for source, target in reversed(moves):
            _move_database(source, target)

    def _mark_in_use(self, connection: sqlite3.Connection) -> None:
        execute = connection.execute
        execute("PRAGMA synchronous = NORMAL")
        for statement in (*TABLES, INDEX):
            execute(statement)
        self._create_position_table(connection)
        create_metadata_indexes(connection, self.path, POSITION_INDEX)

    def _create_position_table(self, connection: sqlite3.Connection) -> None:
        execute = connection.execute
        columns = {name for _, name, *_ in execute("PRAGMA table_info(log_place)")}
        if columns >= POSITION_COLUMNS.keys():
            return

        execute("BEGIN IMMEDIATE")
        if not columns:
            execute(POSITION_TABLE)
            execute("INSERT INTO log_place VALUES (0, 0, NULL)")
            # A standalone store starts this counter at random, but replicas must agree on it.
            execute("UPDATE counters SET value = 1 WHERE name = ?", (PURGE_COUNTER,))
        for name, initial in POSITION_COLUMNS.items():
            execute(f"ALTER TABLE log_place ADD COLUMN {name} INTEGER NOT NULL DEFAULT {initial}")
        execute("COMMIT")

    def mark_clean_shutdown(self, connection: sqlite3.Connection) -> None:
        """Do nothing; a replica does not record clean shutdowns."""


class RestoreOp(Op):
    """Replaces the whole database with the file ``source``."""

    __slots__ = ("done", "source")

    def __init__(self, source: str, done: Callable[[], object]) -> None:
        super().__init__(0, 1 << 62)  # so many messages that it is never batched with another operation
        self.source = source
        self.done = done

    def complete(self) -> None:
        self.done()


class SqliteReplica(SqliteStore):
    """A SQLite store driven by a Raft log. Use ``history`` and ``queues`` only to read, and ``apply`` to write.

    Args:
        call_soon: Schedules a call from within the reactor thread, more cheaply than the argument of ``start`` does.

    Attributes:
        digest: The log index of the latest audit, and the hash of the replica's contents at that index. An audit is a
            log entry at which all replicas compute this hash, in order to compare their contents.
        diverged: Whether ``damage`` is set because the file disagrees with the other replicas.
        majority_room: What ``refusal`` applies besides this node's own room, if a majority's disks are low.
    """

    _file: ReplicaFile
    file_class = ReplicaFile
    writer_class = ReplicaWriter
    wal_growth_cause = "a verification, a backup or a copy for another node has been reading the store"

    def __init__(
        self,
        path: str,
        options: Store,
        now_ms: Callable[[], int],
        *,
        age_clock: AgeClock | None = None,
        on_fatal: Callable[[BaseException], object] = end_process,
        call_soon: Callable[[Callable[[], object]], object] | None = None,
    ) -> None:
        super().__init__(path, options_for(options), now_ms, _no_random, age_clock=age_clock, on_fatal=on_fatal)
        self.last_values: ReplicaLastValues = ReplicaLastValues(self)
        self.held_sessions = ReplicaSessions(self)
        self._limits = options
        self._started = False
        self._full_logged = False
        self.digest: tuple[int, bytes] | None = None
        self.diverged = False
        self.majority_room: ReportRoom | None = None
        self._copy_report_ticks = 0
        self._restores_in_flight = 0  # submitted, and not completed yet

        self._call_soon = call_soon
        self._ops_in_flight = 0  # operations that have not been completed yet
        self._write_lock = threading.Lock()  # held by the thread that is using the writer
        self._buffered_bytes = 0  # of the entries that may not be in the file yet
        self._unreported: list[Op] = []  # buffered entries that have not been completed yet
        self._delayed_reads: list[ReadOp] = []  # waiting for the buffered entries to be written

        self._expiry = ExpirySearch()
        self._auditor = BackgroundReader(self._connect_readonly, self._query_failed)
        # The reader, the checkpointer and the snapshot thread each hold one while they use the file.
        self._read_lock = threading.Lock()
        self._checkpoint_lock = threading.Lock()
        self._copy_lock = threading.Lock()

    def open(self) -> None:
        """Open or create the file. Raises ``ConfigError``."""
        try:
            super().open()
        except ConfigError as error:
            damage_prefix, _, _ = describe_damage(self.path, "").partition("(")
            if not str(error).startswith(damage_prefix):
                raise
            log.warn("{problem}; rebuilding it", problem=str(error).rpartition(": see")[0])
            self._file.set_aside(DAMAGED_SUFFIX)
            super().open()

    def _load(self, connection: sqlite3.Connection) -> None:
        """Skip loading last values and sessions into memory, because the file may lag behind the Raft log."""

    @property
    def writer(self) -> ReplicaWriter:
        """The writer, for use in the writer thread."""
        writer = super().writer
        assert isinstance(writer, ReplicaWriter)
        return writer

    @property
    def size_bytes(self) -> int:
        """The approximate size of a snapshot."""
        return os.stat(self.path).st_size

    @property
    def is_congested(self) -> bool:
        """Whether the caller should stop applying entries because too many writes are pending.

        The limit is this replica's share of ``store.waiting_bytes_max``.
        """
        return self.waiting_bytes > self._limits.waiting_bytes_max // REPLICA_SHARE_DIVISOR

    @property
    def full(self) -> str:
        """An error message while applied entries are waiting for disk space, otherwise ""."""
        return self.writer.disk_full_error

    @property
    def key_count(self) -> int:
        """The number of stored idempotency keys."""
        return self.writer.keys.count

    @property
    def applied_index(self) -> int:
        """The index of the last Raft entry stored in the file. Read this property before calling ``start``."""
        return self.writer.applied

    @property
    def time_ms(self) -> int:
        """The latest time recorded in the Raft log.

        The replica uses it, instead of a clock, to decide what has expired.
        """
        return self.writer.time_ms

    @property
    def needs_copy(self) -> bool:
        """Whether the file is damaged, and no replacement has arrived yet."""
        return bool(self.damage) and not self._restores_in_flight

    @property
    def is_disk_low(self) -> bool:
        """Whether the disk is so full that the other nodes should know."""
        return self.writer.free_space.is_disk_low

    def report_room(self, node: int) -> ReportRoom:
        """Describe the room on the disk of this node, whose number is ``node``."""
        measurement = self.writer.free_space.measurement
        disk = measurement.disk
        return ReportRoom(node, max(0, measurement.used_bytes + disk.bytes), disk.burst_bytes)

    def admit_copy(self) -> bool:
        """Return whether the disk has room for a copy that another node needs. If not, ``withholds_copy`` is set."""
        has_room = self.writer.free_space.has_room_for_copy
        self._copy_report_ticks = 0 if has_room else COPY_REPORT_TICKS
        return has_room

    @property
    def withholds_copy(self) -> bool:
        """Whether another node is waiting for a copy, for which the disk has no room."""
        return self._copy_report_ticks > 0

    def refusal(self, realm: str, size: int, owner_bytes: int | None = None) -> str:
        """Check whether ``realm`` has space for ``size`` more bytes, before a write is proposed to Raft.

        Return an error message if it does not, otherwise "".

        Args:
            owner_bytes: The size of the channel or queue that would grow, or None if the write enlarges neither.
        """
        writer = self.writer
        limits = self._limits
        if writer.disk_full_error or not size:  # a command that adds nothing may free space
            return writer.disk_full_error

        used = writer.quota.realms.get(realm, 0)
        sizes = size, owner_bytes or 0, 0 if owner_bytes is None else used
        refusal = writer.free_space.lack_of_room(*sizes)
        majority = self.majority_room
        if majority is not None and not refusal:
            refusal = writer.free_space.lack_of_room_on(Room(majority.file_bytes_max, majority.burst_bytes), *sizes)
        if refusal:
            return refusal
        if limits.realm_bytes_max and used + size > limits.realm_bytes_max:
            return f"the realm's limit is reached: {used} of {limits.realm_bytes_max} bytes (store.realm_bytes_max)"
        return ""

    def capacities(self) -> Iterator[Capacity]:
        """Yield the store's limits, including the one for realms, which ``refusal`` applies in place of the writer."""
        yield from super().capacities()
        if self._writer is not None:
            yield from realm_capacities(self._writer.quota.realms, self._limits.realm_bytes_max)

    def growing_channel_bytes(self, append: HistoryAppend) -> int | None:
        """Return the size of a publication's channel, 0 if its row is not cached, or None if it would not grow."""
        realm_row = self.writer.row_cache.realms.get(append.realm)
        row = None if realm_row is None else realm_row.channels.get(append.channel)
        if row is None:
            return 0
        return None if row.is_at_limit(append.retention, len(append.frame)) else row.size

    def queue_bytes(self, realm: str, queue: str) -> int:
        """Return the size of a recently used queue, or 0 if its row is not cached."""
        realm_row = self.writer.row_cache.realms.get(realm)
        row = None if realm_row is None else realm_row.queues.get(queue)
        return 0 if row is None else row.size

    def stop(self) -> Deferred[None]:
        """Stop the store without waiting for disk space. Unwritten entries remain in the Raft log."""
        self.writer.stopping.set()
        self._write_buffered()
        self._release_reads()
        return super().stop()

    def start(self, call_in_loop: Callable[..., object]) -> None:
        """Start the store's threads."""
        self._started = True
        self._auditor.threaded = True
        self._call_soon = self._call_soon or call_in_loop
        snapshots.remove_leftovers(self.path)
        super().start(call_in_loop)

    def tick(self) -> None:
        """Run periodic maintenance, and log once if the disk is full.

        A replica's writes wait for space instead of failing, so nothing else would report a full disk.
        """
        full = self.writer.disk_full_error
        if full and not self._full_logged:
            log.error("{path}: {full}", path=self.path, full=full)
        self._full_logged = bool(full)
        if full:
            self._release_reads()
        self._copy_report_ticks = max(0, self._copy_report_ticks - 1)
        super().tick()

    def apply(self, index: int, data: bytes, done: Callable[[EntryOp], object]) -> None:
        """Apply a committed entry. ``done`` is called with the outcome, in log order."""
        op = EntryOp(index, data, done)
        if not self._try_buffer(op):
            self.submit(op)

    def submit(self, op: Op) -> None:
        """Queue a write operation. Its transaction also writes the buffered entries."""
        if self._stopped is None and self.fatal_error is None:
            self._ops_in_flight += 1
        super().submit(op)

    def submit_read(self, op: ReadOp) -> None:
        """Queue a read operation, which runs after the buffered entries have been written.

        While the disk is full, those entries cannot be written, so the read runs at once and does not see them.
        """
        if self._buffered_bytes and self._stopped is None and not self.full:
            self._delayed_reads.append(op)
            self._write_buffered()
        else:
            super().submit_read(op)

    def complete_writes(self, ops: Sequence[Op]) -> None:
        """Report the results of any buffered entries, and then those of the operations in a finished transaction."""
        self._report_buffered()
        if ops:
            self._buffered_bytes = 0  # nothing is buffered while an operation is pending, so all of it was written
            self._release_reads()
        self._ops_in_flight -= len(ops)
        super().complete_writes(ops)

    def find_idle_channels(self, before_ms: int, done: Callable[[list[tuple[str, str, int]]], object]) -> None:
        """Find some of the empty channels that have been idle since ``before_ms``.

        ``done`` receives (realm, name, last offset) for each.
        """

        def on_rows(rows: list[tuple[str, str, int]]) -> None:
            done(rows)

        self.submit_read(
            ReadOp(lambda reader: reader.find_idle_channels(before_ms, IDLE_MAX), on_rows, lambda error: [])
        )

    def find_expired(self, now_ms: int, done: Callable[[bool], None]) -> None:
        """Report whether advancing the log's time to ``now_ms`` would let the replicas delete anything."""

        def search(connection: sqlite3.Connection) -> bool:
            return self._expiry.step(connection, self.time_ms, now_ms)

        self.submit_read(ReadOp(lambda reader: reader.in_snapshot(search), done, lambda error: False))

    def flush_applied(self, done: Callable[[], object]) -> None:
        """Call ``done`` once all entries applied so far are visible to readers."""

        def on_written(_: object) -> None:
            done()

        self.submit(CallOp(lambda writer: None, on_written))

    def when_reported(self, done: Callable[[], object]) -> None:
        """Call ``done`` once the outcomes of all entries applied so far have been reported.

        Unlike ``flush_applied``, this needs no transaction if those entries are all buffered.
        """
        if self._call_soon is not None and self._is_idle():
            self._call_soon(done)  # This follows any pending call of ``_report_buffered``.
        else:
            self.flush_applied(done)

    # --- buffered entries -----------------------------------------------------------------------------------------

    def _is_idle(self) -> bool:
        """Return whether the store works, and has no operation pending."""
        is_unusable = self.damage or self.fatal_error or self._stopped is not None
        return self._started and not self._ops_in_flight and not is_unusable

    def _try_buffer(self, op: EntryOp) -> bool:
        """Try to apply an entry in memory, without a transaction, and return whether that succeeded.

        It succeeds only if the writer thread is idle and the entry needs nothing from the file.
        """
        if self._call_soon is None or not self._is_idle():
            return False

        if not self._write_lock.acquire(blocking=False):
            return False
        try:
            if not self.writer.try_buffer(op):
                return False
        finally:
            self._write_lock.release()

        self.waiting_bytes += op.size
        self._buffered_bytes += op.size
        self._unreported.append(op)
        if len(self._unreported) == 1:
            self._call_soon(self._report_buffered)  # not now, because Raft is in the middle of applying entries
        if self._buffered_bytes >= BUFFERED_BYTES_MAX:
            self._write_buffered()
        return True

    def _report_buffered(self) -> None:
        ops = self._unreported
        self._unreported = []
        if ops:
            super().complete_writes(ops)

    def _write_buffered(self) -> None:
        if self._buffered_bytes and not self._ops_in_flight:
            self.submit(CallOp(lambda writer: None, None))

    def _release_reads(self) -> None:
        reads = self._delayed_reads
        self._delayed_reads = []
        for op in reads:
            super().submit_read(op)

    # --- damage ---------------------------------------------------------------------------------------------------

    def report_damage(self, error: sqlite3.Error) -> None:
        """Fail the read instead of skipping the row, so that the file is rebuilt from another node."""
        raise error

    def _verify_if_due(self) -> None:
        """Do nothing, because the replica's supervisor calls ``verify``."""

    def mark_damaged(self, reason: str, *, diverged: bool = False) -> None:
        """Stop using the file until it has been replaced.

        ``reason`` is appended to the file's path to form the error message, as in "PATH is damaged".
        """
        if not self.damage:
            self.diverged = diverged
            self.damage = f"{self.path} {reason}"
            log.error("{damage}; rebuilding it from another node", damage=self.damage)

    def _query_failed(self, error: sqlite3.Error) -> None:
        if is_damage(error):
            self.mark_damaged(f"is damaged ({error})")
        elif not is_interrupted(error):
            log.warn("{path} could not be read: {error}", path=self.path, error=str(error))

    def _raise_unless_damaged(self, error: Exception) -> None:
        """Handle an unexpected ``error`` by checking the file for damage.

        If the file is damaged, stop using it. Otherwise raise ``error`` again.
        """
        cause = error.__cause__ or error
        if is_corrupt(cause):
            self.mark_damaged(f"is damaged ({cause})")
            return
        # A lost write can leave rows that contradict each other, which SQLite does not notice but our code does.
        try:
            with contextlib.closing(self._connect_readonly()) as connection:
                verify(connection)
        except sqlite3.Error as verification_error:
            self._query_failed(verification_error)
        if not self.damage:
            raise error

    # --- the threads' side ----------------------------------------------------------------------------------------

    def has_work(self) -> bool:
        if self.damage:
            return bool(self.pending_writes)
        return super().has_work() or (self._stopped is None and self.writer.free_space.should_shrink)

    def run_writes(self, ops: Sequence[Op]) -> None:
        with self._write_lock:
            self._run_writes(ops)

    def _run_writes(self, ops: Sequence[Op]) -> None:
        if ops and isinstance(ops[0], RestoreOp):
            self._replace_file(ops[0])
            return

        start = 0
        # An audit ends its transaction, so that the digest is that of the state just after it.
        for end, op in enumerate(ops, 1):
            if type(op) is EntryOp and op.is_audit:
                self._write(ops[start:end], audit=op)
                start = end
        if start < len(ops) or not ops:
            self._write(ops[start:])

    def _write(self, ops: Sequence[Op], audit: EntryOp | None = None) -> None:
        def compute_digest(connection: sqlite3.Connection) -> None:
            self.digest = snapshots.read_applied_index(connection), digest_of(connection)

        try:
            if not self.damage:
                self.writer.run(ops)
                if audit is not None and audit.was_executed:
                    self._auditor.run(compute_digest, pinned=True)
                return
        except Exception as error:  # noqa: BLE001 - raised again unless the file is damaged
            self._raise_unless_damaged(error)
        for op in ops:
            op.fail(Unavailable(REBUILDING, outcome="unknown"))

    def run_read(self, op: ReadOp) -> None:
        with self._read_lock:
            try:
                if not self.damage:
                    op.run(self.reader)
                    return
            except Exception as error:  # noqa: BLE001 - as above
                self._raise_unless_damaged(error)
        op.fail(Unavailable(REBUILDING))

    def run_checkpoint(self) -> int:
        with self._checkpoint_lock:
            try:
                return 0 if self.damage else super().run_checkpoint()
            except StoreFailed as error:
                self._raise_unless_damaged(error)
                return 0

    def _close(self) -> None:
        self._auditor.cancel()
        super()._close()

    def _complete_diverged_file(self) -> None:
        """Write the buffered entries, which may be acknowledged publications that no other node has."""
        self.writer.trimmer.cancel_tasks()
        try:
            self.writer.run(())
        except StoreFailed as error:
            log.warn("the diverged file lacks its latest entries: {error}", error=str(error))

    def _replace_file(self, op: RestoreOp) -> None:
        """Replace the database file with a copy from another node.

        The copy is renamed into place, which needs no additional disk space and works however damaged the old file is.
        """
        if self.diverged:
            self._complete_diverged_file()

        with self._read_lock, self._checkpoint_lock, self._copy_lock:
            self._verifier.cancel()
            self._auditor.cancel()
            while self._connections:
                self._connections.pop().close()
            if self.diverged:
                self._file.set_aside_diverged()
                log.warn("the diverged file is kept as {path}", path=self.path + DIVERGED_SUFFIX)

            stopping = self.writer.stopping
            self._attach_connection(self._file.replace(op.source))
            self.writer.stopping = stopping
            if self.damage:
                log.info("{path} has been rebuilt from another node", path=self.path)
            self.damage = ""
            self.diverged = False
            self.digest = None
        remove_database(self.path + DAMAGED_SUFFIX)

    # --- snapshots ------------------------------------------------------------------------------------------------

    def sync(self) -> bytes:
        """Make the entries in the file durable, and return a snapshot that refers to them. This blocks.

        Raises ``Unavailable`` if the file is damaged.
        """
        with self._copy_lock:
            try:
                with contextlib.closing(self._connect_readonly()) as connection:
                    applied = snapshots.read_applied_index(connection)
                snapshots.sync_log(self.path)
            except sqlite3.Error as error:
                self._query_failed(error)
                raise
            except OSError as error:
                if error.errno not in (errno.EIO, errno.ENOSPC):
                    raise
                # The kernel may have dropped the pages that it could not write, and would not report that again.
                self.mark_damaged(f"could not be synced ({error.strerror})")
            if self.damage:
                raise Unavailable(REBUILDING)
        return snapshots.HEADER.pack(snapshots.MARKER, applied)

    def export(self, index: int) -> Generator[bytes]:
        """Yield a verified copy of the file in chunks. Getting each chunk blocks.

        The file must already contain every command up to the log index ``index``.

        Raises ``Unavailable`` if the file is damaged, and ``ConfigError`` if the disk is full.
        """
        try:
            with self._copy_lock:
                if self.damage:
                    raise Unavailable(REBUILDING)
                path = snapshots.make_copy(self.path)
            yield from snapshots.read_copy(path, index)
        except sqlite3.Error as error:
            self._query_failed(error)
            raise Unavailable(f"{self.path} cannot be copied: {error}") from error

    def receive(self) -> snapshots.IncomingCopy:
        """Return an object that stores the chunks from another node's ``export``. This blocks."""
        return snapshots.IncomingCopy(self.path)

    def restore(self, chunks: Iterable[bytes], applied: int) -> tuple[int, bool]:
        """Replace the file's contents with the snapshot in ``chunks``, if necessary.

        ``applied`` is the index of the last entry that was passed to this replica. The file is left alone if
        ``applied`` is higher than the snapshot's index, or if the two are equal and the file is undamaged.

        A snapshot may be only a marker, which refers to data that is already on this node (see ``snapshots``). If that
        data is missing, the file is treated as damaged. If ``start`` has not been called yet, the file is replaced
        before this method returns.

        Returns:
            The index of the last entry that the store should contain, and whether the file is being replaced.
        """
        remaining = iter(chunks)
        header = b""
        while len(header) < snapshots.HEADER.size:
            chunk = next(remaining, b"")
            if not chunk:
                break
            header += chunk
        kind, index = snapshots.read_header(header)
        source = snapshots.received_path(self.path, index)

        if index < applied or (index == applied and not self.needs_copy):
            if not self._restores_in_flight:
                remove_database(source)
            return applied, False

        if kind == snapshots.FULL_COPY:
            incoming = self.receive()
            for chunk in chain((header,), remaining):
                incoming.write(chunk)
            incoming.commit()
        if not os.path.exists(source):
            self.mark_damaged(f"is missing data: it ends at entry {applied} of the log, but had reached entry {index}")
            return index, False

        self._restores_in_flight += 1
        self.submit(RestoreOp(source, self._on_restored))
        if not self._started:
            self.run_once()
        return index, True

    def _on_restored(self) -> None:
        self._restores_in_flight -= 1


def _no_random(size: int) -> bytes:
    raise AssertionError("nothing here is random")
