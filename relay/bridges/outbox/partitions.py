"""Orders an outbox's events by partition and groups them into batches.

A partition holds the events of one channel, user or session, which must be delivered in order.
A batch holds the events for one request. It takes events from the front of several partitions, and locks those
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

    __slots__ = ("at_ms", "attempts", "client", "event", "number", "partition")

    def __init__(
        self, partition: str, event: bytes, at_ms: int, number: int = 0, attempts: int = 0, client: str = ""
    ) -> None:
        self.client = client
        self.partition = partition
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
        delivered_at_first_failure: The number of events that the outbox had delivered when this batch first failed.
    """

    __slots__ = ("_due", "delivered_at_first_failure", "entries", "failures")

    def __init__(self, entries: list[OutboxEntry], due: Callable[[OutboxBatch], None]) -> None:
        super().__init__()
        self.entries = entries
        self.failures = 0
        self.delivered_at_first_failure = 0
        self._due = due

    def expire(self) -> None:
        """Make the batch available again after its retry delay."""
        self._due(self)

    def partitions(self) -> dict[str, None]:
        """Return the partitions that this batch locks."""
        return dict.fromkeys(entry.partition for entry in self.entries)


class OutboxPartitions:
    """The events that are not yet in a batch, by partition. The outbox limits their number."""

    __slots__ = ("_locked", "_partitions", "_ready")

    def __init__(self) -> None:
        self._partitions: dict[str, deque[OutboxEntry]] = {}
        self._ready: dict[str, None] = {}
        """Non-empty, unlocked partitions, in the order in which they became ready."""
        self._locked: set[str] = set()

    def __len__(self) -> int:
        """Return the number of partitions, including locked ones. An empty partition is deleted when it is unlocked."""
        return len(self._partitions)

    @property
    def ready(self) -> bool:
        """Whether ``take_batch`` would return any events."""
        return bool(self._ready)

    def append(self, entry: OutboxEntry) -> None:
        """Add an event to the end of its partition."""
        partition = self._partitions.get(entry.partition)
        if partition is None:
            partition = self._partitions[entry.partition] = deque()
        partition.append(entry)
        if entry.partition not in self._locked:
            self._ready[entry.partition] = None

    def take_batch(self, batch_max: int) -> list[OutboxEntry]:
        """Take up to ``batch_max`` events from the front of the ready partitions, and lock those partitions."""
        entries: list[OutboxEntry] = []
        remaining = batch_max
        for name in list(islice(self._ready, batch_max)):
            partition = self._partitions[name]
            del self._ready[name]
            self._locked.add(name)
            count = min(remaining, len(partition))
            entries += [partition.popleft() for _ in range(count)]
            remaining -= count
            if not remaining:
                break
        return entries

    def split_batch(self, entries: list[OutboxEntry]) -> list[list[OutboxEntry]]:
        """Split a batch's events into smaller batches, and return a list of those batches.

        If the events come from several partitions, the result is two batches, and no partition is divided between them.
        If they all come from one partition, the result is one batch with the first half of the events. The second half
        goes back to the front of the partition.
        """
        names = list(dict.fromkeys(entry.partition for entry in entries))
        if len(names) == 1:
            half = len(entries) // 2
            self._partitions[names[0]].extendleft(reversed(entries[half:]))
            return [entries[:half]]

        first_names = set(names[: len(names) // 2])
        first = [entry for entry in entries if entry.partition in first_names]
        second = [entry for entry in entries if entry.partition not in first_names]
        return [first, second]

    def release(self, entries: Iterable[OutboxEntry], still_locked: Collection[str] = ()) -> None:
        """Unlock the partitions to which ``entries`` belong. The partitions named in ``still_locked`` stay locked."""
        for name in dict.fromkeys(entry.partition for entry in entries):
            if name in still_locked:
                continue
            self._locked.discard(name)
            if self._partitions[name]:
                self._ready[name] = None
            else:
                del self._partitions[name]
