"""A store that shows what the log of a Raft group says: histories and queues of a cluster, on each of its nodes.

::

    committed entry ─▶ apply ─▶ writer: several in a transaction, with the index of the last ─▶ ``done``, in order
    snapshot: copy (in another thread) ─▶ chunks ─▶ another node: restore ─▶ the same file

The log makes it durable. So nothing here is synced before it is told: after a loss of power the file is a little
behind, and the log's entries come again. A file that is lost or damaged is made anew from the newest snapshot and the
log.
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
"""Channels, and queues, of one group. The same on all nodes, as what is over it is refused by each of them."""
VIEWS: Final = 4
"""So many of them share what a node's own store has for its pages."""
IDLE_MAX: Final = 1000
"""Channels that are found at once."""
_ENDLESS: Final = 1 << 60
_HEAD: Final = Struct("<IQ")
"""Of a snapshot: its format, and the last entry that is in it; the rest is the file."""

log = Logger(namespace="relay.store.sqlite_view")


def options_for(options: Store) -> Store:
    """Those of a view: what would make it differ from the others is off."""
    return msgspec.structs.replace(
        options, realm_bytes_max=0, waiting_bytes_max=_ENDLESS, channels_max=NAMES_MAX, queues_max=NAMES_MAX,
        keys_max=_ENDLESS, channel_idle_s=1e12, cache_bytes=max(1, options.cache_bytes // VIEWS),
    )  # fmt: skip


class ReplicaFile(StoreFile):
    """A file that may go back in time, and may be lost."""

    def _connect(self) -> sqlite3.Connection:
        try:
            return super()._connect()
        except ConfigError as error:
            if not str(error).startswith(damaged(self.path, "").partition("(")[0]):
                raise
            log.warn("{error}; it is made anew from the cluster's log", error=str(error))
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
        # Where a store begins to count is random, and here the same on all nodes.
        connection.execute("UPDATE counters SET value = 1 WHERE name = ?", (FORGOTTEN,))
        connection.execute("COMMIT")

    def end(self, connection: sqlite3.Connection) -> None:
        """Nothing: it does not matter whether somebody used it."""


class SqliteReplica(SqliteStore):
    """``history`` and ``queues`` are to be read only; what changes them comes by ``apply``."""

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
        self._told_full = False

    @property
    def writer(self) -> ReplicaWriter:
        """For the writer's thread."""
        writer = super().writer
        assert isinstance(writer, ReplicaWriter)
        return writer

    @property
    def size_bytes(self) -> int:
        """What a copy has, about."""
        return os.stat(self.path).st_size

    @property
    def crowded(self) -> bool:
        """Whether as much waits as ``store.waiting_bytes_max`` says: no more should be applied then."""
        return self.waiting_bytes > self._limits.waiting_bytes_max // VIEWS

    @property
    def full(self) -> str:
        """A sentence while what is applied waits for room on the disk; else ''."""
        return self.writer.full

    @property
    def keys(self) -> int:
        """How many idempotency keys are kept."""
        return self.writer.keys.count

    @property
    def place(self) -> int:
        """The last entry that is in the file; before ``start``."""
        return self.writer.applied

    def refusal(self, realm: str, size: int) -> str:
        """Why ``size`` more bytes of ``realm`` should not be proposed, as a sentence; '' when they may."""
        writer, limits = self.writer, self._limits
        if writer.full or not size:  # what adds nothing may make room
            return writer.full
        if writer.room.bytes < size:
            return f"the store has no room: {self.path} is at its limit of {limits.file_bytes_max} bytes"
        held = writer.budget.realms.get(realm, 0)
        if limits.realm_bytes_max and held + size > limits.realm_bytes_max:
            return f"the realm's limit is reached: {held} of {limits.realm_bytes_max} bytes (store.realm_bytes_max)"
        return ""

    def queue_bytes(self, realm: str, queue: str) -> int:
        """What a queue holds, if a message came to it lately; else 0."""
        known = self.writer.names.realms.get(realm)
        row = None if known is None else known.queues.get(queue)
        return 0 if row is None else row.size

    def stop(self) -> Deferred[None]:
        """As of any store; what a full disk does not take is in the cluster's log."""
        self.writer.stopping.set()
        return super().stop()

    def start(self, call_in_loop: Callable[..., object]) -> None:
        """Begin to work; as of any store."""
        self._started = True
        super().start(call_in_loop)

    def tick(self) -> None:
        """As of any store; and say once that the disk is full, as nothing is refused for it."""
        full = self.writer.full
        if full and not self._told_full:
            log.error("{full}", full=full)
        self._told_full = bool(full)
        super().tick()

    def apply(self, index: int, data: bytes, done: Callable[[EntryOp], object]) -> None:
        """Do what an entry says; ``done`` hears what became of it, in the order of the entries."""
        self.submit(EntryOp(index, data, done))

    def idle(self, before_ms: int, done: Callable[[list[tuple[str, str, int]]], object]) -> None:
        """Some channels that keep nothing, and to which nothing came since then: realm, name and last offset."""

        def found(rows: list[tuple[str, str, int]]) -> None:
            done(rows)

        self.ask(ReadOp(lambda reader: reader.idle(before_ms, IDLE_MAX), found, lambda error: []))

    def settle(self, done: Callable[[], object]) -> None:
        """Call when everything that was applied until now can be read."""

        def settled(_: object) -> None:
            done()

        self.submit(CallOp(lambda writer: None, settled))

    # --- snapshots ------------------------------------------------------------------------------------------------

    def copy(self) -> None:
        """Write a copy of what can be read now, for ``copied``. Blocks: for another thread."""
        source = connect(self.path, 0, readonly=True)
        try:
            copy(source, self.path + COPY_SUFFIX, lambda: None)
        finally:
            source.close()

    def copied(self) -> Iterator[bytes]:
        """The copy in chunks; it is removed with the last."""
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
        """Become what ``copied`` gave, unless what was ``applied`` here is as new; up to which entry it goes. ``done``
        when it can be read. Before ``start`` it is done at once, as ``chunks`` cannot be read later."""
        rest = iter(chunks)
        head = b""
        while len(head) < _HEAD.size:
            head += next(rest, b"") or _raise(InternalError("a snapshot ends in its head"))
        there: int
        known, there = _HEAD.unpack_from(head)
        if known != FORMAT:
            raise InternalError(f"a snapshot of format {known}, made by a later relay; this one knows {FORMAT}")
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
