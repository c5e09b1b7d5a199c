"""Measures how long the oldest due message of a queue has been waiting for a consumer.

A queue that is delivering has its next messages in its window, so nothing needs to be read. A queue that is paused or
has no consumers is scanned in the background. Such a queue normally only grows, so each message is read at most once.
Inboxes are left out, because it is normal for their users to be offline.

A scan can leave the result at 0 for a few seconds, and for about a second more for every 1,000 delayed jobs ahead of
the first due one. While a queue has consumers, a job that waits for an earlier one with the same ordering key does not
count.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from relay.core.queues.registry import INBOX, QueueRegistry
from relay.core.queues.window import LEASED, READY, QueueWindow
from relay.errors import RelayError
from relay.interfaces.records import QueueItem, is_end

if TYPE_CHECKING:
    from relay.core.queues.queue import Queue

SEARCH_INTERVAL_S: Final = 5.0
"""The interval between searches for queues that need a scan."""
READS_PER_TICK: Final = 16
FIRST_PAGE_SIZE: Final = 16
"""The first page is small, because the first message is usually the one that has been due longest."""
PAGE_SIZE: Final = 1000
PAGE_BYTES: Final = 262_144


def overdue_ms(queue: Queue, now_ms: int) -> int:
    """Return how long the oldest due message has waited for delivery, or 0 if none is known."""
    if not _has_jobs(queue):
        return 0

    if queue.window is not None and _is_delivering(queue):
        due_ms = _earliest_ready_ms(queue.window)
    elif queue.overdue_scan is not None:
        due_ms = queue.overdue_scan.earliest_due_ms
    else:
        return 0
    return int(max(0, now_ms - due_ms))


def _has_jobs(queue: Queue) -> bool:
    return queue.waiting > 0 and not queue.name.startswith(INBOX)


def _is_delivering(queue: Queue) -> bool:
    return bool(queue.consumers) and not queue.paused


def _earliest_ready_ms(window: QueueWindow) -> float:
    """Return the earliest due time among the next messages of all priorities."""
    earliest_ms = math.inf
    for entries in window.ready:
        first = next((entry for entry in entries if entry.state == READY), None)
        if first is not None:
            earliest_ms = min(earliest_ms, max(first.at_ms, first.due_ms))
    return earliest_ms


class OverdueScan:
    """An incremental search of the store for the message of one queue that is due first."""

    def __init__(self, queue: Queue) -> None:
        self.earliest_due_ms = math.inf
        self._queue = queue
        self._expires_ms = 0  # of the message that is due first
        self._last_number = 0
        self._last_stored_ms = 0
        self._waiting_at_last_read = 0
        self._has_reached_end = False
        self._is_reading = False

    def needs_read(self) -> bool:
        """Return whether ``earliest_due_ms`` may be wrong."""
        if self._is_reading:
            return False
        if self._is_outdated():
            return True
        if self._last_stored_ms >= self.earliest_due_ms:
            return False  # No message is due before it is stored.
        return not self._has_reached_end or self._queue.waiting > self._waiting_at_last_read

    def _is_outdated(self) -> bool:
        """Return whether the message that was found may have left the queue."""
        has_expired = 0 < self._expires_ms <= self._queue.registry.now_ms()
        return has_expired or self._queue.waiting < self._waiting_at_last_read

    def read_page(self) -> None:
        """Read the next page, or the first one again if the result is outdated."""
        queue = self._queue
        waiting = queue.waiting
        after = 0 if self._is_outdated() else self._last_number
        limit = queue.estimate_count(PAGE_BYTES, PAGE_SIZE if after else FIRST_PAGE_SIZE)

        def loaded(items: Sequence[QueueItem] | RelayError) -> None:
            self._is_reading = False
            if isinstance(items, RelayError):
                return  # The store reports its own problems, and the page is read again later.

            if not after:
                self.earliest_due_ms = math.inf
                self._expires_ms = 0
            self._waiting_at_last_read = waiting
            self._has_reached_end = is_end(items, limit)
            for item in items:
                self._record(item)

        self._is_reading = True
        queue.registry.store.load(queue.realm, queue.name, after, limit, False, loaded)

    def _record(self, item: QueueItem) -> None:
        self._last_number = item.number
        self._last_stored_ms = item.at_ms
        window = self._queue.window
        if window is not None and item.number in window.entries and window.entries[item.number].state == LEASED:
            return

        due_ms = max(item.at_ms, item.due_ms)
        if due_ms < self.earliest_due_ms:
            self.earliest_due_ms = due_ms
            self._expires_ms = item.expires_ms


class OverdueScanner:
    """Advances the scans of the queues that are not delivering, in turn and at a limited rate."""

    def __init__(self, registry: QueueRegistry) -> None:
        self._registry = registry
        self._pending: deque[Queue] = deque()
        self._next_search_s = 0.0

    def tick(self, now_s: float) -> None:
        """Start up to ``READS_PER_TICK`` reads. Call this once per second."""
        if now_s >= self._next_search_s:
            self._next_search_s = now_s + SEARCH_INTERVAL_S
            self._add_pending_queues()

        for _ in range(min(len(self._pending), READS_PER_TICK)):
            queue = self._pending.popleft()
            is_registered = self._registry.find(queue.realm, queue.name) is queue
            if is_registered and queue.overdue_scan is not None and queue.overdue_scan.needs_read():
                queue.overdue_scan.read_page()
                self._pending.append(queue)

    def _add_pending_queues(self) -> None:
        queues = self._registry.queues
        pending = {queue: None for queue in self._pending if queues.get((queue.realm, queue.name)) is queue}
        for queue in queues.values():
            if not _has_jobs(queue) or _is_delivering(queue):
                queue.overdue_scan = None
                continue

            if queue.overdue_scan is None:
                queue.overdue_scan = OverdueScan(queue)
            if queue.overdue_scan.needs_read():
                pending[queue] = None
        self._pending = deque(pending)
