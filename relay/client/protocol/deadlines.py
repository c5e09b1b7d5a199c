"""A heap of deadlines, so that the client needs only one event loop timer."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from math import inf

import msgspec

_COMPACT_FROM = 64  # The number of cancelled entries tolerated before compacting the heap.


class Deadline(msgspec.Struct, order=True):
    """A scheduled callback that can be cancelled.

    Deadlines are sorted by ``at`` and then by ``order``. Since ``order`` is unique, the other fields are never
    compared.
    """

    at: float
    order: int
    expire: Callable[[float], None] | None
    deadlines: Deadlines

    def cancel(self) -> None:
        """Cancel the deadline. This does nothing if it has already expired or been cancelled."""
        if self.expire is not None:
            self.expire = None
            self.deadlines.cancelled()


class Deadlines:
    """All deadlines of one client. Adding and expiring take O(log n), and cancelling takes amortized O(1)."""

    def __init__(self) -> None:
        self._heap: list[Deadline] = []
        self._order = 0
        self._pending_count = 0

    def add(self, at: float, expire: Callable[[float], None]) -> Deadline:
        """Schedule ``expire(now)`` for the first ``run`` at or after ``at``."""
        self._order += 1
        deadline = Deadline(at, self._order, expire, self)
        self._pending_count += 1
        if at != inf:
            heapq.heappush(self._heap, deadline)
        return deadline

    def cancelled(self) -> None:
        """Count a cancellation, and compact the heap if more than about half of its entries are cancelled."""
        self._pending_count -= 1
        if len(self._heap) > 2 * self._pending_count + _COMPACT_FROM:
            self._heap = [deadline for deadline in self._heap if deadline.expire is not None]
            heapq.heapify(self._heap)

    def cancel_all(self) -> None:
        heap = self._heap
        self._heap = []
        for deadline in heap:
            deadline.cancel()

    def next(self) -> float:
        """Return the earliest deadline, or infinity if there is none."""
        while self._heap and self._heap[0].expire is None:
            heapq.heappop(self._heap)
        return self._heap[0].at if self._heap else inf

    def run(self, now: float) -> None:
        """Run the callbacks of all expired deadlines, earliest first."""
        while self.next() <= now:
            deadline = heapq.heappop(self._heap)
            expire = deadline.expire
            deadline.expire = None
            self._pending_count -= 1
            assert expire is not None
            expire(now)
