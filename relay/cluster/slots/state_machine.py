"""What a group of slots replicates: its entries go into a store, and events come out of it on every node."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from zope.interface import implementer

from relay.cluster.raft.types import Entry
from relay.cluster.slots.interfaces import AppliedEntry, ReplicaStore
from relay.interfaces import IFileBackedStateMachine
from relay.interfaces.records import LastValue, Publication
from relay.interfaces.slot_commands import Appends, SetLastValues, values_of

Told = Callable[[str, str, str, Publication], object]
"""Hears the realm, channel and epoch of a publication that was stored, and the publication. False: nobody is there for
those of the channel that are not retained."""


@implementer(IFileBackedStateMachine)
class SlotMachine:
    """``told`` hears of publications in the order of their offsets. ``on_applied`` is the line's of this
    node."""

    def __init__(self, view: ReplicaStore, told: Told, now_s: Callable[[], float]) -> None:
        self.view = view
        self.on_applied: Callable[[AppliedEntry], object] | None = None
        self.on_restored: list[Callable[[], object]] = []
        """Called when the store has become another node's: what went into it there was not told here."""
        self.on_leader: Callable[[], object] | None = None
        self.on_values: Callable[[Sequence[LastValue]], object] | None = None
        """Hears of last values of channels without history."""
        self._again: Callable[[], object] | None = None
        self._told = told
        self._now_s = now_s
        self._place = view.place
        self._alone_since: float | None = now_s()

    @property
    def alone_s(self) -> float:
        """For how long no leader has been known."""
        return 0.0 if self._alone_since is None else self._now_s() - self._alone_since

    @property
    def size_bytes(self) -> int:
        """What a snapshot has, about."""
        return self.view.size_bytes

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        """Nobody waits for the results: ``on_applied`` hears them when they can be read."""
        for entry in entries:
            if entry.index > self._place:  # else it came again after a start
                self._place = entry.index
                self.view.apply(entry.index, entry.data, self._applied)
        return (None,) * len(entries)

    def takes(self, again: Callable[[], object]) -> bool:
        """Whether the store keeps up; a node that catches up gets entries faster than it writes them."""
        if not self.view.crowded:
            return True
        self._again = again
        return False

    def _applied(self, entry: AppliedEntry) -> None:
        if self._again is not None and not self.view.crowded:
            again, self._again = self._again, None
            again()
        command = entry.command
        unheard: set[tuple[str, str]] = set()
        for each in entry.batch if entry.taken and command and type(command.operation) is Appends else ():
            place = each.realm, each.channel
            if each.error is None and not each.repeated and (each.retained or place not in unheard):
                publication = Publication(each.offset, each.at_ms, each.expires_ms, each.frame, each.retained)
                if self._told(each.realm, each.channel, each.epoch, publication) is False:
                    unheard.add(place)
        values = command.operation if entry.taken and command else None
        if type(values) is SetLastValues and self.on_values is not None:
            self.on_values(values_of(values))
        if self.on_applied is not None:
            self.on_applied(entry)

    def settle(self, done: Callable[[], object]) -> None:
        """Call when what was applied until now is in the store."""
        self.view.settle(done)

    def copy(self) -> None:
        """For the next ``snapshot``; in another thread."""
        self.view.copy()

    def snapshot(self) -> Iterator[bytes]:
        """The copy."""
        return self.view.copied()

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Become what another node has, unless this one is as new."""
        place = self.view.restore(chunks, self._place, _nothing)
        if place > self._place:
            self._place = place
            for each in self.on_restored:
                each()

    def leader_changed(self, leader: int, term: int, leading: bool) -> None:
        """Who leads decides nothing here."""
        if leader:
            self._alone_since = None
        elif self._alone_since is None:
            self._alone_since = self._now_s()
        if self.on_leader is not None:
            self.on_leader()


def _nothing() -> None:
    """What comes next is behind it anyway."""
