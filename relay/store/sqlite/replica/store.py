"""The SQLite replica of a Raft group's histories and queues, kept on each node of a cluster.

::

    committed entry ─▶ apply ─▶ writer: a batch per transaction, with its last index ─▶ ``done``, in order
    snapshot: copy (in another thread) ─▶ chunks ─▶ another node: restore ─▶ an identical file

Durability comes from the Raft log, so commits are reported without a sync. After a power failure the file lags slightly
and the missing entries are applied again. A lost or corrupt file is rebuilt from the newest snapshot and the log.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from struct import Struct
from typing import Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.config.store import Store
from relay.errors import ConfigError, InternalError
from relay.store.age_clock import AgeClock
from relay.store.sqlite.connection import connect
from relay.store.sqlite.file import StoreFile, damaged, end_process
from relay.store.sqlite.last_values import ReplicaLastValues
from relay.store.sqlite.ops import CallOp
from relay.store.sqlite.reader import ReadOp
from relay.store.sqlite.replica.sessions import TABLES, ReplicaSessions
from relay.store.sqlite.replica.writer import PLACE, EntryOp, ReplicaWriter, RestoreOp
from relay.store.sqlite.schema import FORGOTTEN
from relay.store.sqlite.store import SqliteStore
from relay.store.sqlite.tools.backup import copy
from relay.store.sqlite.tools.replace import remove

COPY_SUFFIX: Final = ".copy"
RECEIVED_SUFFIX: Final = ".received"
CHUNK_BYTES: Final = 131_072
FORMAT: Final = 1
NAMES_MAX: Final = 10_000_000
"""Limit on the channels, and on the queues, of one group. It is a constant because all nodes must enforce it alike."""
VIEWS: Final = 4
"""Each replica gets the configured page cache size and pending-write limit divided by this number."""
IDLE_MAX: Final = 1000
"""Maximum number of idle channels returned by one query."""
_UNLIMITED: Final = 1 << 60
_HEAD: Final = Struct("<IQ")
"""The snapshot header: format version and index of the last included entry. The database file follows it."""

log = Logger(namespace="relay.store.sqlite_view")


def options_for(options: Store) -> Store:
    """Return the store options for a replica. Local limits are disabled, since they could make replicas diverge."""
    return msgspec.structs.replace(
        options, realm_bytes_max=0, waiting_bytes_max=_UNLIMITED, channels_max=NAMES_MAX, queues_max=NAMES_MAX,
        keys_max=_UNLIMITED, channel_idle_s=1e12, cache_bytes=max(1, options.cache_bytes // VIEWS),
    )  # fmt: skip


class ReplicaFile(StoreFile):
    """A replica's database file, which may safely be rolled back or lost."""

    def _connect(self) -> sqlite3.Connection:
        try:
            return super()._connect()
        except ConfigError as error:
            if not str(error).startswith(damaged(self.path, "").partition("(")[0]):
                raise
            log.warn("{error}; rebuilding it from the cluster's log", error=str(error))
            remove(self.path)
            return super()._connect()

    def _begin(self, connection: sqlite3.Connection) -> None:
        connection.execute("PRAGMA synchronous = NORMAL")
        for statement in TABLES:
            connection.execute(statement)
        if connection.execute("SELECT count(*) FROM sqlite_master WHERE name = 'log_place'").fetchone()[0]:
            return
        connection.execute("BEGIN IMMEDIATE")
        connection.execute(PLACE)
        connection.execute("INSERT INTO log_place VALUES (0, 0, NULL)")
        # A standalone store starts this counter at random, but replicas must agree on it.
        connection.execute("UPDATE counters SET value = 1 WHERE name = ?", (FORGOTTEN,))
        connection.execute("COMMIT")

    def end(self, connection: sqlite3.Connection) -> None:
        """Do nothing; a replica does not record clean shutdowns."""


class SqliteReplica(SqliteStore):
    """A SQLite store driven by a Raft log. Use ``history`` and ``queues`` only to read, and ``apply`` to write."""

    file_class = ReplicaFile
    writer_class = ReplicaWriter

    def __init__(
        self,
        path: str,
        options: Store,
        now_ms: Callable[[], int],
        *,
        past: AgeClock | None = None,
        on_fatal: Callable[[BaseException], object] = end_process,
    ) -> None:
        super().__init__(path, options_for(options), now_ms, _no_random, past=past, on_fatal=on_fatal)
        self.last_values: ReplicaLastValues = ReplicaLastValues(self)
        self.held_sessions = ReplicaSessions(self)
        self._limits = options
        self._started = False
        self._full_logged = False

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
    def crowded(self) -> bool:
        """Whether the caller should stop applying entries because too many writes are pending.

        The limit is this replica's share of ``store.waiting_bytes_max``.
        """
        return self.waiting_bytes > self._limits.waiting_bytes_max // VIEWS

    @property
    def full(self) -> str:
        """An error message while applied entries are waiting for disk space, otherwise ""."""
        return self.writer.full

    @property
    def keys(self) -> int:
        """The number of stored idempotency keys."""
        return self.writer.keys.count

    @property
    def place(self) -> int:
        """The index of the last Raft entry stored in the file. Read this property before calling ``start``."""
        return self.writer.applied

    def refusal(self, realm: str, size: int) -> str:
        """Check whether ``realm`` has space for ``size`` more bytes, before a write is proposed to Raft.

        Return an error message if it does not, otherwise "".
        """
        writer, limits = self.writer, self._limits
        if writer.full or not size:  # a command that adds nothing may free space
            return writer.full
        if writer.room.bytes < size:
            return f"the store is full: {self.path} is at its limit of {limits.file_bytes_max} bytes"
        held = writer.budget.realms.get(realm, 0)
        if limits.realm_bytes_max and held + size > limits.realm_bytes_max:
            return f"the realm's limit is reached: {held} of {limits.realm_bytes_max} bytes (store.realm_bytes_max)"
        return ""

    def queue_bytes(self, realm: str, queue: str) -> int:
        """Return the size of a recently used queue, or 0 if its row is not cached."""
        known = self.writer.names.realms.get(realm)
        row = None if known is None else known.queues.get(queue)
        return 0 if row is None else row.size

    def stop(self) -> Deferred[None]:
        """Stop the store without waiting for disk space. Unwritten entries remain in the Raft log."""
        self.writer.stopping.set()
        return super().stop()

    def start(self, call_in_loop: Callable[..., object]) -> None:
        """Start the store's threads."""
        self._started = True
        super().start(call_in_loop)

    def tick(self) -> None:
        """Run periodic maintenance, and log once if the disk is full.

        A replica's writes wait for space instead of failing, so nothing else would report a full disk.
        """
        full = self.writer.full
        if full and not self._full_logged:
            log.error("{full}", full=full)
        self._full_logged = bool(full)
        super().tick()

    def apply(self, index: int, data: bytes, done: Callable[[EntryOp], object]) -> None:
        """Apply a committed entry. ``done`` is called with the outcome, in log order."""
        self.submit(EntryOp(index, data, done))

    def idle(self, before_ms: int, done: Callable[[list[tuple[str, str, int]]], object]) -> None:
        """Find some of the empty channels that have been idle since ``before_ms``.

        ``done`` receives (realm, name, last offset) for each.
        """

        def found(rows: list[tuple[str, str, int]]) -> None:
            done(rows)

        self.ask(ReadOp(lambda reader: reader.idle(before_ms, IDLE_MAX), found, lambda error: []))

    def settle(self, done: Callable[[], object]) -> None:
        """Call ``done`` once all entries applied so far are visible to readers."""

        def settled(_: object) -> None:
            done()

        self.submit(CallOp(lambda writer: None, settled))

    # --- snapshots ------------------------------------------------------------------------------------------------

    def copy(self) -> None:
        """Copy the database to make a snapshot, which ``copied`` then reads. This blocks, so call it in a thread."""
        source = connect(self.path, 0, readonly=True)
        try:
            copy(source, self.path + COPY_SUFFIX, lambda: None)
        finally:
            source.close()

    def copied(self) -> Iterator[bytes]:
        """Yield the snapshot made by ``copy`` in chunks, and then delete it."""
        path = self.path + COPY_SUFFIX
        copied = connect(path, 0, without_log=True)
        try:
            (applied,) = copied.execute("SELECT applied FROM log_place").fetchone()
        finally:
            copied.close()
        yield _HEAD.pack(FORMAT, applied)
        with open(path, "rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                yield chunk
        remove(path)

    def restore(self, chunks: Iterable[bytes], applied: int, done: Callable[[], object]) -> int:
        """Replace the database with a snapshot that ``copied`` produced.

        The snapshot is ignored if ``applied``, the index of the last applied entry, is at least the snapshot's index.
        ``done`` is called when the data is readable. Before ``start``, the restore runs synchronously, because
        ``chunks`` cannot be read later.

        Returns:
            The index of the last entry that the store will contain.
        """
        rest = iter(chunks)
        head = b""
        while len(head) < _HEAD.size:
            head += next(rest, b"") or _raise(InternalError("the snapshot's header is truncated"))
        there: int
        known, there = _HEAD.unpack_from(head)
        if known != FORMAT:
            raise InternalError(f"snapshot format {known} is from a newer relay; this one supports {FORMAT}")
        if there <= applied:
            done()
            return applied
        path = self.path + RECEIVED_SUFFIX

        def received() -> sqlite3.Connection:
            remove(path)
            with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                file.write(head[_HEAD.size :])
                file.writelines(rest)
            return connect(path, 0, without_log=True)

        def restored() -> None:
            remove(path)
            done()

        self.submit(RestoreOp(received, restored))
        if not self._started:
            self.run_once()
        return there


def _no_random(size: int) -> bytes:
    raise AssertionError("nothing here is random")


def _raise(error: Exception) -> bytes:
    raise error
