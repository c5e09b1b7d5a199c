"""A compacted log of the last values that match one pattern.

All views of the pattern share it, and each only remembers a number in it. A slow viewer therefore costs nothing, and
skips the values that were replaced before it asked.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from heapq import heapify, heappop, heappush
from operator import attrgetter
from typing import Final

from relay.core.last_values.table import LastValueEntry, content_of
from relay.core.sessions.session import buffered_bytes

ENTRY_BYTES: Final = 384
"""The estimated memory cost of an entry, excluding its message and name."""
REMOVALS_MIN: Final = 1000
"""A removal is remembered for at least this many further changes."""


class LastValueLog:
    """The latest change of each channel, numbered. An entry whose event is None is a removal.

    Args:
        owns_events: Whether the events count towards ``bytes``, because no table holds them anyway.

    Attributes:
        entries: The latest change of each channel, by name.
        head: The number of the latest change.
        floor: The number of the latest removal that has been forgotten. A viewer from before that must start again.
        bytes: The estimated memory use.
    """

    def __init__(self, owns_events: bool) -> None:
        self.entries: dict[str, LastValueEntry] = {}
        self.head = 0
        self.floor = 0
        self.bytes = 0
        self._owns_events = owns_events
        self._changes: list[LastValueEntry] = []
        """All entries in the order of their numbers. One that has been replaced since has the size 0."""
        self._compact_at = 2 * REMOVALS_MIN
        self._expiries: list[tuple[int, int, LastValueEntry]] = []

    def put(self, source: LastValueEntry, now_ms: int) -> None:
        """Record a value or a removal, unless it changes nothing. A value that has expired is a removal."""
        entry = LastValueEntry(source.realm, source.name) if 0 < source.expires_ms <= now_ms else source.copy()
        previous = self.entries.get(entry.name)
        if _is_same(previous, entry):
            return
        if previous is not None:
            self.bytes -= previous.size
            previous.size = 0
            previous.event = None

        self.head += 1
        entry.number = self.head
        entry.size = ENTRY_BYTES + len(entry.name)
        if entry.event is not None and self._owns_events:
            entry.size += buffered_bytes(entry.event)
        self.bytes += entry.size
        self.entries[entry.name] = entry
        self._changes.append(entry)
        if entry.event is not None and entry.expires_ms:
            heappush(self._expiries, (entry.expires_ms, entry.number, entry))

        if len(self._changes) >= self._compact_at:
            self._compact()

    def take_expired(self, now_ms: int) -> LastValueEntry | None:
        """Return a value whose time is up, or None. The caller must pass it to ``put``."""
        while self._expiries and self._expiries[0][0] <= now_ms:
            _, _, entry = heappop(self._expiries)
            if entry.size:
                return entry
        return None

    def changes_after(self, number: int) -> Iterator[LastValueEntry]:
        """Yield the latest change of each channel that has changed since ``number``, oldest first."""
        changes = self._changes
        for index in range(bisect_right(changes, number, key=attrgetter("number")), len(changes)):
            if changes[index].size:
                yield changes[index]

    def _compact(self) -> None:
        """Drop the replaced entries and the old removals."""
        forget_until = self.head - max(REMOVALS_MIN, len(self.entries) // 2)
        for entry in self._changes[: bisect_right(self._changes, forget_until, key=attrgetter("number"))]:
            if entry.size and entry.event is None:
                del self.entries[entry.name]
                self.floor = entry.number
                self.bytes -= entry.size
                entry.size = 0

        self._changes = [entry for entry in self._changes if entry.size]
        self._compact_at = 2 * (len(self._changes) + REMOVALS_MIN)
        self._expiries = [expiry for expiry in self._expiries if expiry[2].size]
        heapify(self._expiries)


def _is_same(previous: LastValueEntry | None, entry: LastValueEntry) -> bool:
    if previous is None or previous.event is None:
        return entry.event is None
    has_same_times = (previous.at_ms, previous.expires_ms) == (entry.at_ms, entry.expires_ms)
    return has_same_times and content_of(previous.event) == content_of(entry.event)
