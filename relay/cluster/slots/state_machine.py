"""The state machine of a Raft group that stores shards (slots).

It applies log entries to the local replica store, and emits the resulting events.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence

from zope.interface import implementer

from relay.cluster.raft.types import Entry
from relay.cluster.slots.interfaces import AppliedEntry, IncomingCopy, ReplicaStore
from relay.interfaces import IFileReplicaMachine
from relay.interfaces.records import LastValue, Publication
from relay.interfaces.slot_commands import Appends, Operation, ReportDigest, SetLastValues, values_of

OnPublication = Callable[[str, str, str, Publication], object]
"""A callback that receives the realm, channel, epoch and publication for each stored publication.

It returns False if the channel has no local subscribers. The caller may then skip the channel's other publications,
except for retained messages.
"""


@implementer(IFileReplicaMachine)
class SlotMachine:
    """Adapts a ``ReplicaStore`` to Raft.

    ``on_publication`` is called with each publication, in offset order. ``on_applied`` is called with every entry.
    """

    def __init__(self, store: ReplicaStore, on_publication: OnPublication, now_s: Callable[[], float]) -> None:
        self.store = store
        self.on_applied: Callable[[AppliedEntry], object] | None = None
        self.on_restored: list[Callable[[], object]] = []
        """Called after a snapshot has replaced the store. No events are emitted for the entries in the snapshot."""
        self.on_leader: Callable[[], object] | None = None
        self.on_values: Callable[[Sequence[LastValue]], object] | None = None
        """Called with the replicated last values of channels without history."""
        self.on_executed: Callable[[Operation], object] | None = None
        """Called with each operation that was executed, and with every digest report."""
        self._snapshot = b""
        self._on_drained: Callable[[], object] | None = None
        self._on_publication = on_publication
        self._now_s = now_s
        self._last_index = store.applied_index
        self._leaderless_since: float | None = now_s()

    @property
    def leaderless_s(self) -> float:
        """The seconds for which no leader has been known."""
        return 0.0 if self._leaderless_since is None else self._now_s() - self._leaderless_since

    @property
    def size_bytes(self) -> int:
        """The approximate size of the store."""
        return self.store.size_bytes

    @property
    def needed_index(self) -> int:
        """The log index that a replacement for a damaged store must have reached, or 0 if no replacement is needed."""
        return max(1, self._last_index) if self.store.needs_copy else 0

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        """Queue entries for the store. Their results go to ``on_applied`` once they are visible to reads."""
        for entry in entries:
            if entry.index > self._last_index:  # otherwise it is being replayed after a restart
                self._last_index = entry.index
                self.store.apply(entry.index, entry.data, self._applied)
        return (None,) * len(entries)

    def takes(self, on_drained: Callable[[], object]) -> bool:
        """Return whether the store can accept more entries.

        If the result is False, ``on_drained`` will be called once the store has caught up.
        """
        if not self.store.is_congested and not self.store.needs_copy:
            return True
        self._on_drained = on_drained
        return False

    def _applied(self, entry: AppliedEntry) -> None:
        if self._on_drained is not None and not self.store.is_congested:
            on_drained, self._on_drained = self._on_drained, None
            on_drained()
        if self.store.damage:
            return  # ``on_restored`` reports the gap

        operation = entry.command.operation if entry.was_executed and entry.command else None
        if entry.command is not None and type(entry.command.operation) is ReportDigest:
            # A diverged replica may have missed a node's earlier commands, and so skips all its later ones. It must
            # still see that node's digests, or it would never notice.
            operation = entry.command.operation

        if type(operation) is Appends:
            unsubscribed: set[tuple[str, str]] = set()
            for append in entry.batch:
                if append.error is not None or append.repeated:
                    continue
                channel_key = append.realm, append.channel
                if channel_key in unsubscribed and not append.retained:
                    continue
                for offset, frame in enumerate((append.frame, *append.more), append.offset):
                    publication = Publication(offset, append.at_ms, append.expires_ms, frame, append.retained)
                    if self._on_publication(append.realm, append.channel, append.epoch, publication) is False:
                        unsubscribed.add(channel_key)
                        break

        if type(operation) is SetLastValues and self.on_values is not None:
            self.on_values(values_of(operation))
        if operation is not None and self.on_executed is not None:
            self.on_executed(operation)
        if self.on_applied is not None:
            self.on_applied(entry)

    def settle(self, done: Callable[[], object]) -> None:
        """Call ``done`` once all entries applied so far are in the store."""
        self.store.flush_applied(done)

    def sync(self) -> None:
        """Make the store durable for the next ``snapshot``. This runs in a background thread."""
        self._snapshot = self.store.sync()

    def snapshot(self) -> Iterator[bytes]:
        """Yield the snapshot that ``sync`` prepared.

        The snapshot only refers to the store's file, and does not contain the data.
        """
        return iter((self._snapshot,))

    def admit_copy(self) -> bool:
        """Return whether the disk has room for an ``export``."""
        return self.store.admit_copy()

    def export(self, index: int) -> Generator[bytes]:
        """Yield a verified copy of the store for another node. This runs in a background thread."""
        return self.store.export(index)

    def receive(self) -> IncomingCopy:
        """Start storing another node's copy. This runs in a background thread."""
        return self.store.receive()

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the store with a snapshot, unless the store is undamaged and at least as new as the snapshot."""
        self._last_index, replaced = self.store.restore(chunks, self._last_index)
        if replaced:
            for callback in self.on_restored:
                callback()

    def diverged(self, why: str) -> None:
        """Stop using the store until it has been replaced."""
        self.store.mark_damaged(f"has diverged: {why}", diverged=True)

    def leader_changed(self, leader: int, term: int, leading: bool) -> None:
        """Track how long there has been no leader, and call ``on_leader``."""
        if leader:
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = self._now_s()
        if self.on_leader is not None:
            self.on_leader()
