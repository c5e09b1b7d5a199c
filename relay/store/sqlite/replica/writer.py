"""Applies committed Raft entries to SQLite deterministically, whatever the node's clock, disk or configuration.

A replica differs from a standalone store in these ways:

- A channel's epoch is derived from the command that created the channel, instead of being random.
- Storage limits are checked before a command is proposed. A committed entry is never rejected. If the disk is full, the
  write is retried until there is space.
- Idempotency keys expire at a log index that the leader chooses, instead of at a certain time.
- Idle channels are deleted only by a command in the log.
- Expiry and age are measured against the time recorded in the log, never against this node's clock alone.
- The index of the last applied entry is stored with the data, so that entries replayed after a restart are skipped.

Each node deletes old data at its own pace. The only visible effect is that a slower node may still return data that is
beyond the retention limits.
"""

from __future__ import annotations

import sqlite3
import sys
import threading
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Any, Final

import msgspec
from crc32c import crc32c

from relay.config.store import Store
from relay.errors import BadBody, RelayError, Unavailable
from relay.interfaces.records import HistoryAppend, Retention
from relay.interfaces.slot_commands import (
    AdoptSessions,
    AdvanceTime,
    Appends,
    Audit,
    Command,
    DropIdleChannels,
    ForgetKeys,
    Import,
    ImportedPublication,
    ImportRecords,
    Pause,
    PurgeChannel,
    PurgeQueue,
    Puts,
    SetLastValues,
    Settles,
    UpdateSessions,
    _ResetEpochs,
    batch_of,
    decode,
    values_of,
)
from relay.store.age_clock import AgeClock
from relay.store.memory.queues import EXPIRED_GRACE_MS
from relay.store.rollback_markers import RollbackMarkers
from relay.store.sqlite.errors import StoreFailed, is_busy, is_full
from relay.store.sqlite.free_space import FreeSpace
from relay.store.sqlite.idempotency import IdempotencyKeys
from relay.store.sqlite.last_values import write as write_values
from relay.store.sqlite.ops import Op
from relay.store.sqlite.replica import sessions
from relay.store.sqlite.replica.imports import apply_import
from relay.store.sqlite.writer import SqliteWriter

DISK_FULL_RETRY_S: Final = 0.25
"""Delay between retries on a full disk."""
INCARNATIONS_MAX: Final = 1024
"""The maximum number of proposing nodes whose command numbers are tracked. The least recently active one is evicted.

A node that restarts counts as a new proposer.
"""
KEYED_OPERATIONS: Final = (Appends, Puts)
PAGES_MAX: Final = 4_294_967_294
"""The largest page count that SQLite supports.

A replica does not restrict its file any further, because the configured file size limit is checked before a command is
proposed.
"""
SHRINK_PAGES: Final = 512
"""The number of free pages that one transaction gives back to the file system."""
SHRINK_DIVISOR: Final = 16
"""A file keeps free pages up to this part of its data, because new messages will soon reuse them."""

POSITION_TABLE: Final = (
    "CREATE TABLE IF NOT EXISTS log_place (applied INTEGER NOT NULL, keys INTEGER NOT NULL, lives BLOB)"
)
NO_RUNNING_CHECKSUM: Final = -1
POSITION_COLUMNS: Final = {"time_ms": 0, "chain": NO_RUNNING_CHECKSUM}
"""The columns that older files lack in the table ``log_place``, with their initial values.

That table records how far the Raft log has been applied.
"""
SET_BACK_MS: Final = 60_000
"""The smallest amount by which an entry can set the log's time back. Smaller backward changes are ignored.

A backward change of this size means that the cluster's clocks were wrong and have been corrected.
"""
_READ_POSITION: Final = "SELECT applied, keys, lives, time_ms, chain FROM log_place"
_WRITE_POSITION: Final = "UPDATE log_place SET applied = ?, keys = ?, lives = ?, time_ms = ?, chain = ?"
_EXPIRED_VALUES: Final = "DELETE FROM last_values WHERE expires_ms > 0 AND expires_ms <= ?"
_decode_incarnations: Final = msgspec.msgpack.Decoder(list[tuple[int, int]]).decode
_encode_incarnations: Final = msgspec.msgpack.Encoder().encode


class ReplicaIdempotencyKeys(IdempotencyKeys):
    """Idempotency keys that expire by log index instead of by time.

    Attributes:
        index: The index of the entry being applied.
        expired_index: Keys added at or before this index have expired.
    """

    index = 0
    expired_index = 0

    def find(self, owner: int, key: str, window_ms: int) -> tuple[int, int] | None:
        position, index, digest = self._entries.get((owner, key), (0, 0, 0))
        return (position, digest) if index > self.expired_index else None

    def add(self, realm: int, owner: int, key: str, position: int, until_ms: int, digest: int) -> None:
        super().add(realm, owner, key, position, self.index, digest)

    def trim(self, rows_max: int) -> int:
        return self._remove(self.expired_index, rows_max)

    @property
    def count(self) -> int:
        """The number of stored keys."""
        return self._count


class LogAgeClock(AgeClock):
    """Measures ages against the time recorded in the Raft log.

    Data must also be old enough by the node's own clock. A jump of that clock can thus delay expiry, but never hasten
    it.
    """

    def __init__(self, log_ms: Callable[[], int], local: AgeClock) -> None:
        super().__init__(log_ms, log_ms)
        self._local = local

    def cutoff_ms(self, length_ms: int) -> int:
        return min(super().cutoff_ms(length_ms), self._local.cutoff_ms(length_ms))


class UnlimitedSpace(FreeSpace):
    """A ``FreeSpace`` that never rejects a write, because a committed entry must be applied.

    Instead, a node calls ``lack_of_room`` before it proposes a command.
    """

    def __init__(self, connection: sqlite3.Connection, path: str, file_bytes_max: int) -> None:
        super().__init__(connection, path, file_bytes_max)
        connection.execute(f"PRAGMA max_page_count = {PAGES_MAX}")
        # Stored by relay 1.1: files that cannot shrink.
        self._can_shrink = bool(connection.execute("PRAGMA auto_vacuum").fetchone()[0])

    def measure(self) -> None:
        super().measure()
        self.margin = -sys.maxsize  # A command must take the same path on every replica, whatever its disk holds.

    def refusal_for(self, size: int, owner_bytes: int = 0, realm_bytes: int = 0) -> str:
        return ""

    @property
    def has_room_for_copy(self) -> bool:
        """Whether the disk can take a copy of the file, without anybody being refused meanwhile."""
        used, reusable, _, disk, *_ = self.measurement
        outside_file = disk.after(reusable)
        return outside_file.after(used + reusable).bytes >= disk.margin_for(used)

    @property
    def should_shrink(self) -> bool:
        """Whether the file has free pages that the other groups, the Raft log or a copy may need."""
        used, reusable, *_ = self.measurement
        has_many = reusable > max(SHRINK_PAGES * self._page_bytes, used // SHRINK_DIVISOR)
        return self._can_shrink and has_many and (self.is_disk_low or not self.has_room_for_copy)

    def shrink(self) -> int:
        """Give some free pages back in the current transaction, and return their size."""
        self._connection.execute(f"PRAGMA incremental_vacuum({SHRINK_PAGES})").fetchall()
        self.measure()
        return SHRINK_PAGES * self._page_bytes


class EntryOp(Op):
    """Applies one Raft log entry.

    Attributes:
        command: The decoded command, or None if it was invalid.
        was_executed: Whether the command was next in its proposer's sequence, and was therefore executed.
        batch, result, error: The outcome.
    """

    __slots__ = ("batch", "command", "data", "done", "error", "index", "result", "was_executed")

    def __init__(self, index: int, data: bytes, done: Callable[[EntryOp], object]) -> None:
        self.index = index
        self.data = data
        self.command: Command | None = None
        self.batch: list[Any] = []
        self.result: object = None
        self.error: RelayError | None = None
        self.was_executed = False
        self.done = done

        try:
            self.command = decode(data)
        except (msgspec.DecodeError, RecursionError) as error:
            self.error = BadBody(f"cannot decode the command: {error}")

        keyed = False
        message_count = 0
        if self.command is not None:
            self.batch = batch_of(self.command.operation)
            message_count = len(self.batch)
            if type(self.command.operation) in KEYED_OPERATIONS:
                keyed = any(message.key for message in self.batch)
            if type(self.command.operation) is Appends:
                message_count += sum([len(append.more) for append in self.batch])
        super().__init__(len(data), message_count or 1, keyed=keyed)

    @property
    def is_audit(self) -> bool:
        """Whether the entry is an audit, which makes each replica compute a hash of its state just after the entry."""
        return self.command is not None and type(self.command.operation) is Audit

    def idempotency_keys(self, writer: SqliteWriter) -> list[tuple[int, int, str]]:
        assert self.command is not None
        if type(self.command.operation) is Appends:
            return writer.channels.keys_of(self.batch)
        return writer.queues.keys_of(self.batch)

    def write(self, writer: SqliteWriter) -> None:
        assert isinstance(writer, ReplicaWriter)
        self.was_executed = writer.apply_entry(self)

    def reset(self) -> None:
        self.was_executed = False
        if self.command is not None:
            self.batch = batch_of(self.command.operation)

    def fail(self, error: RelayError) -> None:
        self.reset()
        self.error = error

    def complete(self) -> None:
        self.done(self)


class ReplicaWriter(SqliteWriter):
    """A ``SqliteWriter`` that executes replicated commands deterministically.

    Attributes:
        applied: The index of the last entry that is in the file or in the current transaction.
        time_ms: The latest time in the log, or 0 if there has been none.
    """

    evicts_unused_rows = False  # The leader checks a queue's size against its cached row.
    keys_class = ReplicaIdempotencyKeys
    free_space_class = UnlimitedSpace
    keys: ReplicaIdempotencyKeys
    free_space: UnlimitedSpace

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
        self._epoch_seed = b""  # epoch seed, identifying the current command
        self._channels_created = 0  # channels created by the current command
        self.time_ms = 0
        self._running_checksum = NO_RUNNING_CHECKSUM  # a running checksum of the entries since the first audit
        super().__init__(
            connection, path, options, self._log_ms, self._derive_epoch, markers, LogAgeClock(self._log_ms, age_clock)
        )
        self.stopping = threading.Event()
        self._has_given_up = False
        self.applied = 0
        self._saved_index = 0
        self._incarnations: dict[int, int] = {}
        """The number of the last executed command of each proposer. The most recently active proposer comes last."""
        self._buffered: list[tuple[int, bytes]] = []  # the index and data of each entry that ``try_buffer`` has applied
        self._read_position()

    def try_buffer(self, op: EntryOp) -> bool:
        """Try to apply an entry in memory, between transactions, and return whether that succeeded.

        It succeeds only if the entry needs nothing from the file. The next transaction writes the result. This does not
        block, so the reactor may call it while the writer thread is idle.
        """
        if op.command is None or type(op.command.operation) is not Appends or op.has_keys or self._has_given_up:
            return False

        realms = self.row_cache.realms
        for append in op.batch:
            realm = realms.get(append.realm)
            if realm is None or append.channel not in realm.channels:
                return False

        op.write(self)
        self._buffered.append((op.index, op.data))
        self.counters.messages += op.message_count
        return True

    def apply_entry(self, op: EntryOp) -> bool:
        """Apply an entry in the current transaction, and return whether its command was executed.

        Each node numbers the commands that it proposes. A command is skipped if it does not have the next number, or
        could not be decoded.
        """
        self.applied = op.index
        self.keys.index = op.index
        if self._running_checksum != NO_RUNNING_CHECKSUM:
            self._running_checksum = crc32c(op.data, self._running_checksum)

        command = op.command
        if command is None:
            return False
        incarnation = command.life
        number = command.number
        if number != self._incarnations.get(incarnation, 0) + 1:
            return False

        self._incarnations.pop(incarnation, None)
        self._incarnations[incarnation] = number
        if len(self._incarnations) > INCARNATIONS_MAX:
            del self._incarnations[next(iter(self._incarnations))]
        self._epoch_seed = b"%x.%x" % (incarnation, number)
        self._channels_created = 0

        operation = command.operation
        if type(operation) is Appends:
            self.channels.append(op.batch)
        elif type(operation) is AdvanceTime:
            self._advance_time(operation.now_ms)
        elif type(operation) is Audit:
            self._advance_time(operation.now_ms)
            self._running_checksum = max(self._running_checksum, 0)
        elif type(operation) is _ResetEpochs:
            self.row_cache.reset_epochs()
        elif type(operation) is PurgeChannel:
            self.channels.purge(operation.realm, operation.channel)
        elif type(operation) is DropIdleChannels:
            self._drop_idle_channels(operation)
        elif type(operation) is ForgetKeys:
            self.keys.expired_index = max(self.keys.expired_index, operation.index)
        elif type(operation) is Puts:
            self.queues.put(op.batch)
        elif type(operation) is Settles:
            self.queues.settle(op.batch, self.time_ms - EXPIRED_GRACE_MS)
        elif type(operation) is PurgeQueue:
            op.result = self.queues.purge(operation.realm, operation.queue, dead=operation.dead)
        elif type(operation) is Pause:
            op.result = self.queues.pause(operation.realm, operation.queue, paused=operation.paused)
        elif type(operation) is SetLastValues:
            write_values(self, values_of(operation))
        elif type(operation) is Import:
            self._import_history(operation)
        elif type(operation) is ImportRecords:
            op.result = apply_import(self, operation)
        elif type(operation) is UpdateSessions:
            op.result = sessions.change(self, operation)
        elif type(operation) is AdoptSessions:
            op.result = sessions.adopt(self, operation)
        return True

    def _drop_idle_channels(self, operation: DropIdleChannels) -> None:
        for realm, name, last in operation.rows:
            channel = self.row_cache.get_channel(realm, name)
            if channel is not None and channel.last_offset == last:
                self.channels.purge(realm, name)

    def _log_ms(self) -> int:
        return self.time_ms

    def _advance_time(self, now_ms: int) -> None:
        is_small_step_back = self.time_ms - SET_BACK_MS <= now_ms <= self.time_ms
        if not is_small_step_back:
            self.time_ms = now_ms
        self._connection.execute(_EXPIRED_VALUES, (self.time_ms,))
        self.trimmer.tick()

    def _import_history(self, part: Import) -> None:
        """Import history that a node stored before it joined the cluster."""
        retention = Retention(*part.retention)

        def to_append(row: ImportedPublication) -> HistoryAppend:
            return HistoryAppend(
                part.realm, part.channel, row.frame, row.at_ms, retention, row.expires_ms, offset=row.offset
            )

        publications = [to_append(row) for row in part.rows]
        channel = self.row_cache.get_channel(part.realm, part.channel)
        if channel is None or channel.epoch == part.epoch:
            retained = None if part.retained is None else to_append(part.retained)
            self.channels.import_channel(part.realm, part.channel, part.epoch, part.last, publications, retained)
        else:
            self.channels.append(publications)

    def run(self, ops: Sequence[Op]) -> None:
        """Write ``ops`` in one transaction, retrying while the disk is full or the file is locked."""
        while not self._has_given_up:
            buffered = self._buffered
            self._buffered = []
            error = self._try_transaction(ops, "")
            if error is None:
                self.logged_bytes += sum(len(data) for _, data in buffered)
                self.disk_full_error = ""
                return

            if is_full(error, self._path):
                self.counters.disk_full_errors += 1
                self.disk_full_error = "the store's disk is full: this node applies no new entries until space is freed"
                self.checkpoint()  # The next attempt then reuses the space of the WAL.
            elif not is_busy(error):
                raise StoreFailed(f"{self._path}: {error}") from error

            self.trimmer.cancel_tasks()
            for op in ops:
                op.reset()
            # The rollback has also undone the buffered entries. Applying them again gives the results already reported.
            ops = [*(EntryOp(index, data, _ignore_outcome) for index, data in buffered), *ops]
            # Once we give up, later entries must not be stored either. The next start replays them all.
            self._has_given_up = self.stopping.wait(DISK_FULL_RETRY_S)

        for op in ops:
            op.fail(Unavailable("the node is stopping"))

    def _derive_epoch(self, size: int) -> bytes:
        self._channels_created += 1
        return blake2b(b"%b.%x" % (self._epoch_seed, self._channels_created), digest_size=size).digest()

    def _before_commit(self) -> None:
        shrinks = self.free_space.should_shrink and not self.disk_full_error
        if shrinks:
            self.logged_bytes += self.free_space.shrink()
        # Shrinking changes no row, and the checkpointer learns only of the transactions that do.
        if shrinks or self.applied != self._saved_index:
            incarnations = _encode_incarnations(list(self._incarnations.items()))
            self._connection.execute(
                _WRITE_POSITION,
                (self.applied, self.keys.expired_index, incarnations, self.time_ms, self._running_checksum),
            )
            self._saved_index = self.applied

    def _roll_back(self) -> None:
        super()._roll_back()
        try:
            self._read_position()
        except sqlite3.Error as error:
            raise StoreFailed(f"{self._path}: {error}") from error

    def _read_position(self) -> None:
        row = self._connection.execute(_READ_POSITION).fetchone()
        self.applied, self.keys.expired_index, incarnations, self.time_ms, self._running_checksum = row
        self._saved_index = self.applied
        self._incarnations = dict(_decode_incarnations(incarnations)) if incarnations else {}


def _ignore_outcome(op: EntryOp) -> None:
    """Ignore the outcome of a buffered entry that is applied a second time after a rollback.

    The outcome was already reported when the entry was buffered.
    """
