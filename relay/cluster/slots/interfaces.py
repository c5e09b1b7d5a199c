"""The interface of a *replica store*, which holds this node's copy of the data of one Raft group.

The data consists of the histories, queues, last values and sessions in the shards (slots) that the group owns. The
store is updated by applying the group's log. It is implemented in ``relay.store.sqlite.replica.store``.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Sequence
from typing import Any, Protocol

from relay.errors import RelayError
from relay.interfaces import IHistory, IQueueStore
from relay.interfaces.capacity import Capacity
from relay.interfaces.records import HistoryAppend, LastValue, OwnedSession, StoredSession
from relay.interfaces.slot_commands import Command, ReportRoom


class AppliedEntry(Protocol):
    """The result of applying one log entry to the store."""

    @property
    def command(self) -> Command | None:
        """The decoded command, or None if it is unreadable."""

    @property
    def was_executed(self) -> bool:
        """Whether the command was executed.

        Each node numbers the commands that it proposes. A command that is out of sequence is skipped.
        """

    @property
    def batch(self) -> Sequence[Any]:
        """The items of the command, each with its assigned position or an error.

        An item is a publication, a queue message or the settlement of a queue message (such as an acknowledgement).
        """

    @property
    def result(self) -> Any:
        """The result of an operation that has no batch."""


class ReplicaLastValueStore(Protocol):
    """The replicated last values (retained messages) of one group."""

    def read(self, done: Callable[[Sequence[LastValue] | RelayError], None]) -> None:
        """Read all values, once the entries applied so far are visible."""


class ReplicaSessionStore(Protocol):
    """The replicated persistent sessions of one group.

    A session's *holder* is the process that serves it. A read reflects all log entries that were applied before the
    read was requested.
    """

    def holders(self, done: Callable[[list[str] | RelayError], None]) -> None:
        """List all processes that hold a session."""

    def held_by(self, holder: str, limit: int, done: Callable[[list[int] | RelayError], None]) -> None:
        """List the numbers of up to ``limit`` sessions that ``holder`` holds."""

    def of_device(self, device: tuple[str, str, str], done: Callable[[list[OwnedSession] | RelayError], None]) -> None:
        """Find the session of a realm, user and device, if there is one."""

    def read(
        self, numbers: Sequence[int], holder: str, done: Callable[[list[StoredSession] | RelayError], None]
    ) -> None:
        """Read the given sessions, skipping any that ``holder`` does not hold."""


class IncomingCopy(Protocol):
    """Receives a copy of a replica store from another node. All methods block."""

    def write(self, chunk: bytes) -> None:
        """Add the next chunk."""

    def commit(self) -> bytes:
        """Make the copy durable, and return the snapshot that ``ReplicaStore.restore`` needs to install it."""

    def abort(self) -> None:
        """Discard the partial copy."""


class ReplicaStore(Protocol):
    """The store to which one Raft group's log is applied, implemented by ``SqliteReplica``.

    Attributes:
        damage: An error message if the store's file is damaged or disagrees with the other replicas, or else ''. While
            it is set, reads and writes fail.
        diverged: Whether the file is intact, but disagrees with the other replicas.
        digest: The log index of the latest audit, and the hash of the store's contents at that index. An audit is a log
            entry at which all replicas compute this hash, in order to compare their contents.
        majority_room: What ``refusal`` applies besides this node's own room, if a majority's disks are low.
    """

    damage: str
    diverged: bool
    digest: tuple[int, bytes] | None
    majority_room: ReportRoom | None

    @property
    def needs_copy(self) -> bool:
        """Whether the store is damaged, and no replacement has arrived yet."""

    @property
    def time_ms(self) -> int:
        """The latest time recorded in the log. The store uses it, instead of a clock, to decide what has expired."""

    @property
    def history(self) -> IHistory:
        """The channel histories, for reading only."""

    @property
    def queues(self) -> IQueueStore:
        """The queues, for reading only."""

    @property
    def last_values(self) -> ReplicaLastValueStore:
        """The last values of all channels, with or without history."""

    @property
    def held_sessions(self) -> ReplicaSessionStore:
        """The persistent sessions."""

    @property
    def size_bytes(self) -> int:
        """The approximate size of the store."""

    def capacities(self) -> Iterable[Capacity]:
        """Return the limits that all realms share."""

    @property
    def is_congested(self) -> bool:
        """Whether so many writes are pending that no more entries should be applied for now."""

    @property
    def full(self) -> str:
        """An error message while writes are waiting for disk space, or ''."""

    @property
    def is_disk_low(self) -> bool:
        """Whether the disk is so full that the other nodes should know."""

    def report_room(self, node: int) -> ReportRoom:
        """Describe the room on the disk of this node, whose number is ``node``."""

    @property
    def key_count(self) -> int:
        """The number of idempotency keys."""

    @property
    def applied_index(self) -> int:
        """The index of the last entry that the store contained when it was opened."""

    def start(self, call_in_loop: Callable[..., object]) -> None:
        """Start the store's threads."""

    def queue_bytes(self, realm: str, queue: str) -> int:
        """Return the cached size of a recently used queue in bytes, or 0 if the size is not cached."""

    def apply(self, index: int, data: bytes, done: Callable[[AppliedEntry], object]) -> None:
        """Apply a log entry. ``done`` is called in log order."""

    def find_idle_channels(self, before_ms: int, done: Callable[[list[tuple[str, str, int]]], object]) -> None:
        """List some empty channels with no publication since ``before_ms``, as (realm, name, last offset)."""

    def when_reported(self, done: Callable[[], object]) -> None:
        """Call ``done`` once the outcomes of all entries applied so far have been reported."""

    def flush_applied(self, done: Callable[[], object]) -> None:
        """Call ``done`` once all entries applied so far are visible to reads."""

    def growing_channel_bytes(self, append: HistoryAppend) -> int | None:
        """Return the cached size of a publication's channel, or None if the publication would not enlarge it."""

    def refusal(self, realm: str, size: int, owner_bytes: int | None = None) -> str:
        """Return the reason why ``size`` more bytes must not be proposed for a realm, or ''.

        ``owner_bytes`` is the size of the channel or queue that would grow, if any.
        """

    def admit_copy(self) -> bool:
        """Return whether the disk has room for an ``export``. If not, the node reports a problem."""

    def find_expired(self, now_ms: int, done: Callable[[bool], None]) -> None:
        """Report whether advancing the log's time to ``now_ms`` would let the replicas delete anything."""

    def verify(self) -> None:
        """Start checking the whole store in the background. A problem shows in ``damage``."""

    def mark_damaged(self, why: str, *, diverged: bool = False) -> None:
        """Stop using the store until it has been replaced.

        ``why`` is appended to the store's name to form the error message, as in "NAME has diverged".
        """

    def sync(self) -> bytes:
        """Make the store durable, and return a snapshot that refers to it. This runs in a background thread."""

    def export(self, index: int) -> Generator[bytes]:
        """Yield a verified copy that covers the entries up to ``index``. This runs in a background thread."""

    def receive(self) -> IncomingCopy:
        """Start storing another node's copy. This runs in a background thread."""

    def restore(self, chunks: Iterable[bytes], applied: int) -> tuple[int, bool]:
        """Replace the store's contents with the snapshot in ``chunks``, if necessary.

        ``applied`` is the index of the last entry that was passed to the store. The store is left alone if it is
        undamaged and that entry is at least as new as the snapshot.

        Return the index of the last entry that the store will contain afterwards, and whether it is being replaced.
        """
