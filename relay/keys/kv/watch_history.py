"""The history of recent key changes, which lets a watch start at a past revision.

    compacted ◀── discarded ──┤ revision r … revision n ├── now

The number of events and their total size are limited, so the oldest events are discarded. All events of a revision are
discarded together. ``compacted`` is the last discarded revision, and a watch that starts at any later revision misses
nothing.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from operator import attrgetter
from typing import Final

from relay.errors import Gone
from relay.keys.kv.commands import Event, Limits, pair_bytes

EVENT_BYTES: Final = 128
"""The estimated overhead of an event, in addition to its key and value."""
UNLIMITED_BYTES: Final = 2**62
"""A value for ``bytes_max`` that imposes no limit."""
_TRIM: Final = 1024
"""The minimum number of discarded events to remove from the list at once. Each removal has to shift the whole list."""

_revision = attrgetter("revision")


def event_bytes(event: Event) -> int:
    """Return the estimated memory use of ``event``."""
    return EVENT_BYTES + pair_bytes(event.pair)


class WatchHistory:
    """Recent events in revision order. ``compacted`` is the last revision whose events were discarded."""

    def __init__(self, compacted: int = 0, events: Iterable[Event] = ()) -> None:
        self.compacted = compacted
        self._events = list(events)
        self._first = 0  # the index of the first retained event
        self._bytes = sum(map(event_bytes, self._events))

    def __len__(self) -> int:
        return len(self._events) - self._first

    def events(self) -> list[Event]:
        """Return all retained events."""
        return self._events[self._first :]

    def append(self, events: list[Event], limits: Limits) -> None:
        """Append the events of the next revision, discarding the oldest revisions to stay within ``limits``."""
        history = self._events
        history += events
        for event in events:
            self._bytes += EVENT_BYTES + pair_bytes(event.pair)

        while len(history) - self._first > limits.history_events_max or self._bytes > limits.history_bytes_max:
            self._evict(self._events[self._first].revision)
        if self._first >= _TRIM and self._first * 2 >= len(self._events):
            del self._events[: self._first]
            self._first = 0

    def _evict(self, revision: int) -> None:
        """Discard the events of the oldest revision."""
        self.compacted = revision
        while self._first < len(self._events) and self._events[self._first].revision == revision:
            self._bytes -= event_bytes(self._events[self._first])
            self._first += 1

    def events_since(
        self, revision: int, prefix: str, events_max: int, bytes_max: int = UNLIMITED_BYTES, skip: int = 0
    ) -> tuple[list[Event], int, int]:
        """Read the events for the keys under ``prefix``, starting at ``revision``.

        ``skip`` is the number of events at the start of that revision that have already been read.

        Returns:
            The events, followed by the values of ``revision`` and ``skip`` for the next call. The first event is
            returned even if it exceeds the limits.

        Raises:
            Gone: The revision has been compacted.
        """
        if revision <= self.compacted:
            raise Gone(f"revision {revision} is compacted, the history begins at {self.compacted + 1}")

        matching: list[Event] = []
        size = 0
        seen_in_revision = 0
        start = bisect_left(self._events, revision, self._first, key=_revision)
        for position in range(start, len(self._events)):
            event = self._events[position]
            if event.revision != revision:
                revision = event.revision
                seen_in_revision = skip = 0
            seen_in_revision += 1
            if seen_in_revision <= skip or not event.pair.key.startswith(prefix):
                continue
            size += event_bytes(event)
            if matching and (len(matching) >= events_max or size > bytes_max):
                return matching, revision, seen_in_revision - 1
            matching.append(event)

        next_revision = revision + 1 if seen_in_revision else revision
        return matching, next_revision, 0
