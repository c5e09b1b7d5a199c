"""The interface of the store to which a Raft group applies its log, for the shards (slots) that the group owns.

It is implemented in ``relay.store.sqlite.replica.store``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Protocol

from relay.errors import RelayError
from relay.interfaces import IHistory, IQueueStore
from relay.interfaces.records import LastValue, OwnedSession, StoredSession
from relay.interfaces.slot_commands import Command


class AppliedEntry(Protocol):
    """The result of applying one log entry to the store."""

    @property
    def command(self) -> Command | None:
        """The decoded command, or None if it is unreadable."""

    @property
    def taken(self) -> bool:
        """Whether the command was executed. It is skipped unless it is the next one in the proposing node's sequence.
        """

    @property
    def batch(self) -> Sequence[Any]:
        """The publications, messages or settlements, each with its position or an error."""

    @property
    def result(self) -> Any:
        """The result of an operation that has no batch."""


class ReplicaLastValueStore(Protocol):
    """The replicated last values (retained messages) of one group."""

    def keep(self, batch: Sequence[LastValue], done: Callable[[RelayError | None], None]) -> None:
        """Delete expired values from this node's own file, without replicating that."""

    def read(self, done: Callable[[Sequence[LastValue]], None]) -> None:
        """Read all values, once the entries applied so far are visible."""


class ReplicaSessionStore(Protocol):
    """The replicated persistent sessions of one group.

    A session's *holder* is the process that serves it. Reads see the entries applied before the call.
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


class ReplicaStore(Protocol):
    """The store to which one Raft group's log is applied, implemented by ``SqliteReplica``."""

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
        """The approximate size of a snapshot."""

    @property
    def crowded(self) -> bool:
        """Whether so many writes are pending that no more entries should be applied for now."""

    @property
    def full(self) -> str:
        """An error message while writes are waiting for disk space, or ''."""

    @property
    def keys(self) -> int:
        """The number of idempotency keys."""

    @property
    def place(self) -> int:
        """The index of the last entry that the store contained when it was opened."""

    def start(self, call_in_loop: Callable[..., object]) -> None:
        """Start the store's threads."""

    def queue_bytes(self, realm: str, queue: str) -> int:
        """Return the size of a queue if it received a message recently, or else 0."""

    def apply(self, index: int, data: bytes, done: Callable[[AppliedEntry], object]) -> None:
        """Apply a log entry. ``done`` is called in log order."""

    def idle(self, before_ms: int, done: Callable[[list[tuple[str, str, int]]], object]) -> None:
        """List some empty channels with no publication since ``before_ms``, as (realm, name, last offset)."""

    def settle(self, done: Callable[[], object]) -> None:
        """Call ``done`` once all entries applied so far are visible to reads."""

    def refusal(self, realm: str, size: int) -> str:
        """Return the reason why ``size`` more bytes must not be proposed for a realm, or ''."""

    def copy(self) -> None:
        """Write a copy of the store for a snapshot. This runs in a background thread."""

    def copied(self) -> Iterator[bytes]:
        """Yield the copy in chunks."""

    def restore(self, chunks: Iterable[bytes], applied: int, done: Callable[[], object]) -> int:
        """Replace the store with a snapshot, and return the snapshot's index.

        The store is left unchanged if the snapshot is older than ``applied``.
        """
