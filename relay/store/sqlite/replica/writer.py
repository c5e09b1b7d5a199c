"""The writer of a store that shows what a Raft group has committed: the same on every node, whatever its clock, disk
and configuration are.

==============================  ======================================================================================
of the node's own store         here
==============================  ======================================================================================
epochs are random               made of the command that began the channel
``Full``                        said before a command is proposed; what was committed is stored, and waits for room
idempotency keys end by time    by the place in the log up to which the leader says so
an idle channel is forgotten    never by itself
how far it is                   in the file with what it says: entries that come again after a start are passed over
==============================  ======================================================================================

Trimming is each node's own: what is over its limits may still be read, and nothing else follows from it.
"""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Any, Final

import msgspec

from relay.config.store import Store
from relay.errors import BadBody, RelayError, Unavailable
from relay.interfaces.records import HistoryAppend, Retention
from relay.interfaces.slot_commands import (
    AdoptSessions,
    Appends,
    Command,
    DropIdleChannels,
    ForgetKeys,
    Import,
    ImportedPublication,
    Pause,
    PurgeChannel,
    PurgeQueue,
    Puts,
    SetLastValues,
    Settles,
    UpdateSessions,
    batch_of,
    decode,
    values_of,
)
from relay.store.age_clock import AgeClock
from relay.store.rollback_markers import RollbackMarkers
from relay.store.sqlite.errors import StoreFailed, is_busy, is_full
from relay.store.sqlite.free_space import FreeSpace
from relay.store.sqlite.idempotency import IdempotencyKeys
from relay.store.sqlite.last_values import write as write_values
from relay.store.sqlite.ops import Op
from relay.store.sqlite.replica import sessions
from relay.store.sqlite.writer import SqliteWriter

ROOM_S: Final = 0.25
"""Between two looks for room on a full disk."""
LIVES_MAX: Final = 1024
"""Of those who propose; the one that was silent longest makes room."""
KEYED: Final = (Appends, Puts)
PAGES_MAX: Final = 4_294_967_294
"""SQLite's own limit: the file's is looked at before a command is proposed."""

PLACE: Final = "CREATE TABLE IF NOT EXISTS log_place (applied INTEGER NOT NULL, keys INTEGER NOT NULL, lives BLOB)"
_READ: Final = "SELECT applied, keys, lives FROM log_place"
_WRITE: Final = "UPDATE log_place SET applied = ?, keys = ?, lives = ?"
_lives: Final = msgspec.msgpack.Decoder(list[tuple[int, int]])
_pack: Final = msgspec.msgpack.Encoder().encode


class ReplicaIdempotencyKeys(IdempotencyKeys):
    """Idempotency keys by the place in the log where they came, ``index``; those up to ``over`` stand for nothing."""

    index = 0
    over = 0

    def find(self, owner: int, key: str, window_ms: int) -> tuple[int, int] | None:
        place, index, digest = self._found.get((owner, key), (0, 0, 0))
        return (place, digest) if index > self.over else None

    def add(self, realm: int, owner: int, key: str, place: int, until_ms: int, digest: int) -> None:
        super().add(realm, owner, key, place, self.index, digest)

    def trim(self, rows_max: int) -> int:
        return self._remove(self.over, rows_max)

    @property
    def count(self) -> int:
        """How many are kept."""
        return self._count


class UnlimitedSpace(FreeSpace):
    """Refuses nothing; ``bytes`` tells who is about to propose something."""

    def __init__(self, connection: sqlite3.Connection, path: str, file_bytes_max: int) -> None:
        super().__init__(connection, path, file_bytes_max)
        connection.execute(f"PRAGMA max_page_count = {PAGES_MAX}")

    def refuses(self, size: int) -> str:
        return ""


class EntryOp(Op):
    """One entry of the log. Afterwards ``command`` is what it said, ``taken`` whether it was the next of its life, and
    ``batch``, ``result`` or ``error`` what became of it."""

    __slots__ = ("batch", "command", "done", "error", "index", "result", "taken")

    def __init__(self, index: int, data: bytes, done: Callable[[EntryOp], object]) -> None:
        self.index = index
        self.command: Command | None = None
        self.batch: list[Any] = []
        self.result: object = None
        self.error: RelayError | None = None
        self.taken = False
        self.done = done
        try:
            self.command = decode(data)
        except (msgspec.DecodeError, RecursionError) as error:
            self.error = BadBody(f"a command that cannot be read: {error}")
        keyed = False
        if self.command is not None:
            self.batch = batch_of(self.command.operation)
            if type(self.command.operation) in KEYED:
                keyed = any(each.key for each in self.batch)
        super().__init__(len(data), len(self.batch) or 1, keyed=keyed)

    def keys(self, writer: SqliteWriter) -> list[tuple[int, int, str]]:
        assert self.command is not None
        return (writer.channels if type(self.command.operation) is Appends else writer.queues).keys_of(self.batch)

    def write(self, writer: SqliteWriter) -> None:
        assert isinstance(writer, ReplicaWriter)
        self.taken = writer.perform(self)

    def reset(self) -> None:
        self.taken = False
        if self.command is not None:
            self.batch = batch_of(self.command.operation)

    def fail(self, error: RelayError) -> None:
        self.reset()
        self.error = error

    def complete(self) -> None:
        self.done(self)


class RestoreOp(Op):
    """All of the file is to become what ``copy()`` gives the path of."""

    __slots__ = ("copy", "done")

    def __init__(self, copy: Callable[[], sqlite3.Connection], done: Callable[[], object]) -> None:
        super().__init__(0, 1)
        self.copy = copy
        self.done = done

    def complete(self) -> None:
        self.done()


class ReplicaWriter(SqliteWriter):
    """See the module. ``applied``: the index of the last entry that is in the file, or is about to be."""

    keys_class = ReplicaIdempotencyKeys
    room_class = UnlimitedSpace
    keys: ReplicaIdempotencyKeys

    def __init__(
        self, connection: sqlite3.Connection, path: str, options: Store, now_ms: Callable[[], int],
        random_bytes: Callable[[int], bytes], marks: RollbackMarkers, past: AgeClock,
    ) -> None:  # fmt: skip
        self._beginning = b""  # of epochs: the command that is being done
        self._begun = 0  # channels that it has begun
        super().__init__(connection, path, options, now_ms, self._fresh, marks, past)
        self.stopping = threading.Event()
        self._lost = False
        self.applied = 0
        self._noted = 0
        self._lives: dict[int, int] = {}
        """The last command of each life, those heard of last at the end."""
        self._read_place()

    def run(self, ops: Sequence[Op]) -> None:
        """As the store's, but for what the module says."""
        batch: list[Op] = []
        for op in ops:
            if isinstance(op, RestoreOp):
                self._store(batch)
                batch = []
                self._restore(op)
            else:
                batch.append(op)
        if batch or not ops:
            self._store(batch)

    def perform(self, op: EntryOp) -> bool:
        """Do what an entry says, in a transaction; False: it is not the next of its life."""
        self.applied = self.keys.index = op.index
        command = op.command
        if command is None:
            return False
        life, number = command.life, command.number
        if number != self._lives.get(life, 0) + 1:
            return False
        self._lives.pop(life, None)
        self._lives[life] = number
        if len(self._lives) > LIVES_MAX:
            del self._lives[next(iter(self._lives))]
        self._beginning, self._begun = b"%x.%x" % (life, number), 0
        operation = command.operation
        if type(operation) is Appends:
            self.channels.append(op.batch)
        elif type(operation) is PurgeChannel:
            self.channels.purge(operation.realm, operation.channel)
        elif type(operation) is DropIdleChannels:
            for realm, name, last in operation.rows:
                channel = self.names.channel(realm, name, 0)
                if channel is not None and channel.last == last:
                    self.channels.purge(realm, name)
        elif type(operation) is ForgetKeys:
            self.keys.over = max(self.keys.over, operation.index)
        elif type(operation) is Puts:
            self.queues.put(op.batch)
        elif type(operation) is Settles:
            self.queues.settle(op.batch)
        elif type(operation) is PurgeQueue:
            op.result = self.queues.purge(operation.realm, operation.queue, dead=operation.dead)
        elif type(operation) is Pause:
            op.result = self.queues.pause(operation.realm, operation.queue, paused=operation.paused)
        elif type(operation) is SetLastValues:
            write_values(self, values_of(operation))
        elif type(operation) is Import:
            self._import(operation)
        elif type(operation) is UpdateSessions:
            op.result = sessions.change(self, operation)
        elif type(operation) is AdoptSessions:
            op.result = sessions.adopt(self, operation)
        return True

    def _import(self, part: Import) -> None:
        """Take over what a node had before it joined."""
        retention = Retention(*part.retention)

        def append(kept: ImportedPublication) -> HistoryAppend:
            return HistoryAppend(
                part.realm, part.channel, kept.frame, kept.at_ms, retention, kept.expires_ms, offset=kept.offset
            )  # fmt: skip

        publications = [append(each) for each in part.rows]
        known = self.names.channel(part.realm, part.channel, 0)
        if known is None or known.epoch == part.epoch:
            retained = None if part.retained is None else append(part.retained)
            self.channels.take_over(part.realm, part.channel, part.epoch, part.last, publications, retained)
        else:
            self.channels.append(publications)

    def _store(self, ops: Sequence[Op]) -> None:
        """One transaction; on a full disk it is waited for."""
        while not self._lost:
            error = self._attempt(ops, "")
            if error is None:
                self.full = ""
                return
            if is_full(error, self._path):
                self.counters.full += 1
                self.full = f"the disk of {self._path} is full: this node shows nothing new until it has room"
            elif not is_busy(error):
                raise StoreFailed(f"{self._path}: {error}") from error
            self.trimmer.give_up()
            for op in ops:
                op.reset()
            # What comes behind may not be stored without this: the next start reads all of it from the log.
            self._lost = self.stopping.wait(ROOM_S)
        for op in ops:
            op.fail(Unavailable("the node is stopping"))

    def _restore(self, op: RestoreOp) -> None:
        connection = self._connection
        moment = connection.execute("SELECT ifnull(max(value), 0) FROM counters WHERE name = 'moment'").fetchone()[0]
        copy = op.copy()
        try:
            copy.backup(connection)
        finally:
            copy.close()
        for statement in sessions.TABLES:  # the copy may be of an earlier version
            connection.execute(statement)
        # The log's copier goes by moments: they do not go back, whatever the other node's were.
        connection.execute("REPLACE INTO counters VALUES ('moment', ?)", (moment + 1,))
        self.channels.rolled_back()
        self.queues.rolled_back()
        self.budget.bytes = 0
        self.budget.realms.clear()
        self.names.rolled_back()
        self.names.count()
        self.keys.ended(committed=False)
        self.room.ask()
        self._read_place()

    def _fresh(self, size: int) -> bytes:
        self._begun += 1
        return blake2b(b"%b.%x" % (self._beginning, self._begun), digest_size=size).digest()

    def _note(self) -> None:
        if self.applied != self._noted:
            self._connection.execute(_WRITE, (self.applied, self.keys.over, _pack(list(self._lives.items()))))
            self._noted = self.applied

    def _roll_back(self) -> None:
        super()._roll_back()
        try:
            self._read_place()
        except sqlite3.Error as error:
            raise StoreFailed(f"{self._path}: {error}") from error

    def _read_place(self) -> None:
        self.applied, self.keys.over, lives = self._connection.execute(_READ).fetchone()
        self._noted = self.applied
        self._lives = dict(_lives.decode(lives)) if lives else {}
