"""Orders an outbox's events by partition and groups them into batches.

A partition holds the events of one channel, user or session, which must be delivered in order. The code calls it a
*lane*. A batch holds the events for one request. It takes events from the front of several partitions, and locks those
partitions until the request has finished. The events in one partition are therefore delivered in order, while different
partitions are delivered concurrently::

    append ─▶ partition ─gather─▶ batch ─release─▶ the partition continues
                  ▲                 │
                  └───────cut───────┘ (events postponed to a later batch)
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable
from itertools import islice
from typing import Final

from relay.util.timer_wheel import TimerEntry

OVERHEAD_BYTES: Final = 400
"""Estimated memory cost of an event in addition to its payload."""


class OutboxEntry:
    """One event in an outbox.

    Attributes:
        number: Its message number in the store, or 0 until it is stored.
        attempts: The number of failed deliveries.
        client: The client that caused the event. The event counts against that client's share of the outbox. This is
            not persisted.
    """

    __slots__ = ("at_ms", "attempts", "client", "event", "lane", "number")

    def __init__(
        self, lane: str, event: bytes, at_ms: int, number: int = 0, attempts: int = 0, client: str = ""
    ) -> None:
        self.client = client
        self.lane = lane
        self.event = event
        self.at_ms = at_ms
        self.number = number
        self.attempts = attempts

    @property
    def size(self) -> int:
        """The estimated memory cost in bytes."""
        return len(self.event) + OVERHEAD_BYTES


class OutboxBatch(TimerEntry):
    """The events sent in one request. The batch also serves as its own retry timer.

    Attributes:
        failures: Failed attempts since the batch was formed.
        mark: The number of events that the outbox had delivered when this batch first failed.
    """

    __slots__ = ("_due", "entries", "failures", "mark")

    def __init__(self, entries: list[OutboxEntry], due: Callable[[OutboxBatch], None]) -> None:
        super().__init__()
        self.entries = entries
        self.failures = 0
        self.mark = 0
        self._due = due

    def expire(self) -> None:
        """Make the batch available again after its retry delay."""
        self._due(self)

    def lanes(self) -> dict[str, None]:
        """Return the partitions that this batch locks."""
        return dict.fromkeys(each.lane for each in self.entries)


class OutboxPartitions:
    """The events that are not yet in a batch, by partition. The outbox limits their number."""

    __slots__ = ("_held", "_lanes", "_ready")

    def __init__(self) -> None:
        self._lanes: dict[str, deque[OutboxEntry]] = {}
        self._ready: dict[str, None] = {}
        """Non-empty, unlocked partitions, in the order in which they became ready."""
        self._held: set[str] = set()

    def __len__(self) -> int:
        """Return the number of partitions, locked or not. Empty ones are deleted on release."""
        return len(self._lanes)

    @property
    def ready(self) -> bool:
        """Whether ``gather`` would return any events."""
        return bool(self._ready)

    def append(self, entry: OutboxEntry) -> None:
        """Add an event to the end of its partition."""
        lane = self._lanes.get(entry.lane)
        if lane is None:
            lane = self._lanes[entry.lane] = deque()
        lane.append(entry)
        if entry.lane not in self._held:
            self._ready[entry.lane] = None

    def gather(self, batch_max: int) -> list[OutboxEntry]:
        """Take up to ``batch_max`` events from the front of the ready partitions, and lock those partitions."""
        entries: list[OutboxEntry] = []
        left = batch_max
        for name in list(islice(self._ready, batch_max)):
            lane = self._lanes[name]
            del self._ready[name]
            self._held.add(name)
            taken = min(left, len(lane))
            entries += [lane.popleft() for _ in range(taken)]
            left -= taken
            if not left:
                break
        return entries

    def cut(self, entries: list[OutboxEntry]) -> list[list[OutboxEntry]]:
        """Split a batch's events into smaller batches, and return a list of those batches.

        If the events come from several partitions, the result is two batches, and no partition is divided between them.
        If they all come from one partition, the result is one batch with the first half of the events. The second half
        goes back to the front of the partition.
        """
        names = list(dict.fromkeys(each.lane for each in entries))
        if len(names) == 1:
            half = len(entries) // 2
            self._lanes[names[0]].extendleft(reversed(entries[half:]))
            return [entries[:half]]
        first = set(names[: len(names) // 2])
        parts: tuple[list[OutboxEntry], list[OutboxEntry]] = ([], [])
        for entry in entries:
            parts[entry.lane not in first].append(entry)
        return list(parts)

    def release(self, entries: Iterable[OutboxEntry], still: Collection[str] = ()) -> None:
        """Unlock the partitions to which ``entries`` belong. The partitions named in ``still`` stay locked."""
        for name in dict.fromkeys(each.lane for each in entries):
            if name in still:
                continue
            self._held.discard(name)
            if self._lanes[name]:
                self._ready[name] = None
            else:
                del self._lanes[name]
