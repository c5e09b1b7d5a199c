"""What slots need of a store, as shapes: ``relay.store.sqlite.replica.store`` has them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Protocol

from relay.errors import RelayError
from relay.interfaces import IHistory, IQueueStore
from relay.interfaces.records import LastValue, OwnedSession, StoredSession
from relay.interfaces.slot_commands import Command


class AppliedEntry(Protocol):
    """An entry that was applied. ``taken``: its command was the next of its life, and was done; ``batch``: the
    publications, messages or settlements, each with its place or an error."""

    @property
    def command(self) -> Command | None:
        """What it said; None for one that cannot be read."""

    @property
    def taken(self) -> bool:
        """See the class."""

    @property
    def batch(self) -> Sequence[Any]:
        """See the class."""

    @property
    def result(self) -> Any:
        """Of an operation without a batch."""


class ReplicaLastValueStore(Protocol):
    """What the log says about last values."""

    def keep(self, batch: Sequence[LastValue], done: Callable[[RelayError | None], None]) -> None:
        """Forget those that have expired; this node's own file only."""

    def read(self, done: Callable[[Sequence[LastValue]], None]) -> None:
        """All, when what was applied until now can be read."""


class ReplicaSessionStore(Protocol):
    """What the log says about stored sessions, as of when it is asked."""

    def holders(self, done: Callable[[list[str] | RelayError], None]) -> None:
        """All who hold a session."""

    def held_by(self, holder: str, limit: int, done: Callable[[list[int] | RelayError], None]) -> None:
        """The numbers of some of its sessions."""

    def of_device(self, device: tuple[str, str, str], done: Callable[[list[OwnedSession] | RelayError], None]) -> None:
        """The session of a realm, user and device, if there is one."""

    def read(
        self, numbers: Sequence[int], holder: str, done: Callable[[list[StoredSession] | RelayError], None]
    ) -> None:
        """Those of these sessions that ``holder`` has."""


class ReplicaStore(Protocol):
    """What the log of one group says, as a store: ``relay.store.sqlite.replica.store.SqliteReplica``, opened."""

    @property
    def history(self) -> IHistory:
        """To read from."""

    @property
    def queues(self) -> IQueueStore:
        """As ``history``."""

    @property
    def last_values(self) -> ReplicaLastValueStore:
        """Of channels without history, and of those with."""

    @property
    def held_sessions(self) -> ReplicaSessionStore:
        """As ``history``."""

    @property
    def size_bytes(self) -> int:
        """What a copy has, about."""

    @property
    def crowded(self) -> bool:
        """Whether so much waits to be written that no more should be applied now."""

    @property
    def full(self) -> str:
        """A sentence while what is applied waits for room on the disk; else ''."""

    @property
    def keys(self) -> int:
        """How many idempotency keys it has."""

    @property
    def place(self) -> int:
        """The last entry that the store had when it was opened."""

    def start(self, call_in_loop: Callable[..., object]) -> None:
        """Work in threads from now on."""

    def queue_bytes(self, realm: str, queue: str) -> int:
        """What a queue holds, if a message came to it lately; else 0."""

    def apply(self, index: int, data: bytes, done: Callable[[AppliedEntry], object]) -> None:
        """Do what an entry says; ``done`` in the order of the entries."""

    def idle(self, before_ms: int, done: Callable[[list[tuple[str, str, int]]], object]) -> None:
        """Some channels that keep nothing, and to which nothing came since then: realm, name and last offset."""

    def settle(self, done: Callable[[], object]) -> None:
        """Call when everything that was applied until now can be read."""

    def refusal(self, realm: str, size: int) -> str:
        """Why ``size`` more bytes of a realm should not be proposed; '' when they may."""

    def copy(self) -> None:
        """Write a copy for ``copied``; in another thread."""

    def copied(self) -> Iterator[bytes]:
        """The copy in chunks."""

    def restore(self, chunks: Iterable[bytes], applied: int, done: Callable[[], object]) -> int:
        """Become what ``copied`` gave, unless it is older than the entry ``applied``; up to which entry it goes."""
