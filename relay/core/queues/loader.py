"""Loads messages from the store into the queues' in-memory windows.

A *window* is the part of a queue that is kept in memory (see ``window``). While a window has space, the loader reads
the next messages from the store and offers them to the window, until the end of the queue is reached.

A message in the window that is delayed or waiting for a retry gets its own timer. The window may also skip a delayed
message, leaving it in the store. All skipped messages of a queue share one timer, set for the earliest of them.

Each queue has at most one store read in progress. A message may be stored during that read without being added to the
window. In that case ``QueueWindow.missed`` is set, so that the end of the read is not mistaken for the end of the
queue.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay import errors
from relay.core.queues.cluster.claims import READ_RETRY_S, restore_lease
from relay.core.queues.window import DELAYED, RETRYING, WindowEntry
from relay.interfaces.records import is_end

if TYPE_CHECKING:
    from relay.core.queues.queue import Queue
    from relay.core.queues.registry import QueueRegistry
    from relay.core.queues.window import QueueWindow
    from relay.interfaces.records import QueueItem

log = Logger(namespace="relay.core.queue_reading")

TIMER_S_MAX: Final = 86_400.0
"""The maximum delay of a timer. If a message is due later than this, its timer is set again once a day."""


class QueueLoader:
    """Fills the windows of all of a node's queues, and sets the timers for delayed messages."""

    __slots__ = ("_registry",)

    def __init__(self, registry: QueueRegistry) -> None:
        self._registry = registry

    def offer(self, window: QueueWindow, entry: WindowEntry, now_ms: int) -> None:
        """Offer a message to its queue's window, and set a timer if it is delayed or waiting for a retry.

        If a consumer has reported that it held the message before a leader change, the consumer's lease is restored.
        """
        window.offer(entry, now_ms)
        if entry.queue.claims:
            consumer = entry.queue.claims.pop(entry.number, None)
            if consumer is not None:
                restore_lease(entry, consumer)
        if entry.state in (DELAYED, RETRYING):
            self.set_timer(entry, now_ms)
        self._set_alarm(entry.queue, window, now_ms)

    def set_timer(self, entry: WindowEntry, now_ms: int) -> None:
        """Set a timer for when a message is due."""
        self._registry.wheel.add(entry, min(max(entry.due_ms - now_ms, 0) / 1000, TIMER_S_MAX))

    def _set_alarm(self, queue: Queue, window: QueueWindow, now_ms: int) -> None:
        """Set a timer for the earliest delayed message that the window skipped."""
        due_ms = window.skipped_due_ms
        if due_ms and (queue.alarm is None or due_ms < queue.alarm_due_ms):
            if queue.alarm is not None:
                queue.alarm.cancel()
            queue.alarm_due_ms = due_ms
            delay_s = min(max(due_ms - now_ms, 0) / 1000, TIMER_S_MAX)
            queue.alarm = self._registry.wheel.call_later(delay_s, partial(self._on_alarm, queue))

    def _on_alarm(self, queue: Queue) -> None:
        queue.alarm = None
        window = queue.window
        if window is not None:
            if window.skipped_due_ms <= self._registry.now_ms():
                window.rescan_delayed()
                queue.run()
            else:
                self._set_alarm(queue, window, self._registry.now_ms())

    def clock_set(self, queue: Queue, by_ms: int) -> None:
        """Adjust timers after the system clock jumps by ``by_ms``.

        A message that is waiting for a retry waits just as long as it would have. A message with a ``deliver_at`` time
        is delivered when the new clock shows that time.
        """
        window = queue.window
        if window is None:
            return
        now_ms = self._registry.now_ms()
        for entry in list(window.entries.values()):
            if entry.state == RETRYING:
                entry.due_ms += by_ms
            if entry.state in (DELAYED, RETRYING):
                self.set_timer(entry, now_ms)
        queue.drop_alarm()
        self._set_alarm(queue, window, now_ms)

    def read(self, queue: Queue) -> bool:
        """Start loading more messages if the window needs them. Return True if the read completed synchronously."""
        window = queue.window
        if window is None or queue.is_reading or not queue.consumers or queue.paused:
            return False
        limit = window.load_count()
        if not limit:
            return False
        limit = queue.estimate_count(queue.rule.window_bytes, limit)
        if self._registry.is_memory_full(queue):
            # Memory is short: load one message at a time, so that every queue still makes progress.
            if window.entries:
                return False
            limit = 1

        queue.is_reading = True
        window.missed = False
        done = partial(self._loaded, queue, window, window.cursor, limit)
        self._registry.store.load(queue.realm, queue.name, window.cursor, limit, False, done)
        return not queue.is_reading

    def _loaded(
        self, queue: Queue, window: QueueWindow, after: int, limit: int, items: Sequence[QueueItem] | errors.RelayError
    ) -> None:
        if isinstance(items, errors.RelayError):
            log.warn("reading queue {queue}: {error}", queue=queue.name, error=str(items))
            self._registry.wheel.call_later(READ_RETRY_S, partial(_retry_read, queue))
            return

        queue.is_reading = False
        # If the cursor was rewound during the read, earlier messages (perhaps with the same ordering key) must come
        # first. Discard these; they will be reloaded.
        if window is queue.window and window.cursor != after:
            window.stale.clear()
        elif window is queue.window:
            now_ms = self._registry.now_ms()
            for item in items:
                if not window.knows(item.number):
                    self.offer(window, WindowEntry.of(queue, item), now_ms)
            window.stale.clear()

            if items:
                window.cursor = items[-1].number
                window.highest_read = max(window.highest_read, window.cursor)
            if is_end(items, limit) and not window.missed:
                window.caught_up = True
                self._recount(queue, window)
            window.end_rescan_early()
        queue.run()

    def _recount(self, queue: Queue, window: QueueWindow) -> None:
        """Correct the queue's counts, which may include messages that have expired in the store.

        The counts can be corrected only when all waiting messages are in memory.
        """
        in_memory = len(window.entries) + len(window.settling)
        if not window.skipped_from and not window.skipped_keys and in_memory < queue.waiting:
            self._registry.metrics.queue_expired += queue.waiting - in_memory
            queue.counts.expired += queue.waiting - in_memory
            queue.waiting = in_memory
            if not queue.dead:
                queue.bytes = sum(entry.size for group in (window.entries, window.settling) for entry in group.values())


def _retry_read(queue: Queue) -> None:
    queue.is_reading = False
    queue.run()
