"""How the windows of queues are filled from the store.

    room in the window ──▶ load after the cursor ──▶ offered, one by one ──▶ again, until there is no room or no more
    delayed, retrying  ──▶ a deadline on the wheel
    passed over        ──▶ one alarm, for the first of them

One read is under way at a time. What is stored meanwhile and not taken is noticed (``QueueWindow.missed``): the end of
the read is not the end of the queue then.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay import errors
from relay.core.queues.cluster.claims import READ_AGAIN_S, claimed
from relay.core.queues.window import DELAYED, RETRYING, WindowEntry
from relay.interfaces.records import is_end

if TYPE_CHECKING:
    from relay.core.queues.queue import Queue
    from relay.core.queues.registry import QueueRegistry
    from relay.core.queues.window import QueueWindow
    from relay.interfaces.records import QueueItem

log = Logger(namespace="relay.core.queue_reading")

TIMER_S_MAX: Final = 86_400.0
"""Deadlines further away are looked at once a day."""


class QueueLoader:
    """See the module. One for all queues of a node."""

    __slots__ = ("_desk",)

    def __init__(self, desk: QueueRegistry) -> None:
        self._desk = desk

    def offer(self, window: QueueWindow, entry: WindowEntry, now_ms: int) -> None:
        """Put a message into the window of its queue, or pass it over."""
        window.offer(entry, now_ms)
        if entry.queue.claims:
            consumer = entry.queue.claims.pop(entry.number, None)
            if consumer is not None:
                claimed(entry, consumer)
        if entry.state in (DELAYED, RETRYING):
            self.set_timer(entry, now_ms)
        self._set_alarm(entry.queue, window, now_ms)

    def set_timer(self, entry: WindowEntry, now_ms: int) -> None:
        """Look at a message again when it is due."""
        self._desk.wheel.add(entry, min(max(entry.due_ms - now_ms, 0) / 1000, TIMER_S_MAX))

    def _set_alarm(self, queue: Queue, window: QueueWindow, now_ms: int) -> None:
        """Wake up for what was passed over."""
        due_ms = window.passed_due
        if due_ms and (queue.alarm is None or due_ms < queue.alarm_due):
            if queue.alarm is not None:
                queue.alarm.cancel()
            queue.alarm_due = due_ms
            delay_s = min(max(due_ms - now_ms, 0) / 1000, TIMER_S_MAX)
            queue.alarm = self._desk.wheel.after(delay_s, partial(self._alarmed, queue))

    def _alarmed(self, queue: Queue) -> None:
        queue.alarm = None
        window = queue.window
        if window is not None:
            if window.passed_due <= self._desk.now_ms():
                window.come_round()
                queue.run()
            else:
                self._set_alarm(queue, window, self._desk.now_ms())

    def clock_set(self, queue: Queue, by_ms: int) -> None:
        """The machine's clock was set forward by ``by_ms``: a back-off lasts as long as before, ``deliver_at`` is a
        time of the new clock."""
        window = queue.window
        if window is None:
            return
        now_ms = self._desk.now_ms()
        for entry in list(window.entries.values()):
            if entry.state == RETRYING:
                entry.due_ms += by_ms
            if entry.state in (DELAYED, RETRYING):
                self.set_timer(entry, now_ms)
        queue.drop_alarm()
        self._set_alarm(queue, window, now_ms)

    def read(self, queue: Queue) -> bool:
        """Ask the store for more when there is too little; True when it is here already."""
        window = queue.window
        if window is None or queue.reading or not queue.consumers or queue.paused:
            return False
        limit = window.room()
        if not limit:
            return False
        limit = queue.chunk(queue.rule.window_bytes, limit)
        if self._desk.crowded(queue):
            # One at a time, as they are done with, so that every queue goes on.
            if window.entries:
                return False
            limit = 1
        queue.reading = True
        window.missed = False
        done = partial(self._loaded, queue, window, window.cursor, limit)
        self._desk.store.load(queue.realm, queue.name, window.cursor, limit, False, done)
        return not queue.reading

    def _loaded(
        self, queue: Queue, window: QueueWindow, after: int, limit: int, items: Sequence[QueueItem] | errors.RelayError
    ) -> None:
        if isinstance(items, errors.RelayError):
            log.warn("reading queue {queue}: {error}", queue=queue.name, error=str(items))
            self._desk.wheel.after(READ_AGAIN_S, partial(_read_again, queue))
            return
        queue.reading = False
        # When the cursor was put back meanwhile, something before these is wanted first, of the same key perhaps: they
        # are read again behind it.
        if window is queue.window and window.cursor != after:
            window.stale.clear()
        elif window is queue.window:
            now_ms = self._desk.now_ms()
            for item in items:
                if not window.knows(item.number):
                    self.offer(window, WindowEntry.of(queue, item), now_ms)
            window.stale.clear()
            if items:
                window.cursor = items[-1].number
                window.seen = max(window.seen, window.cursor)
            if is_end(items, limit) and not window.missed:
                window.caught_up = True
                self._recount(queue, window)
            window.leap()
        queue.run()

    def _recount(self, queue: Queue, window: QueueWindow) -> None:
        """All that waits is in memory: what has expired in the store meanwhile does not count any more."""
        known = len(window.entries) + len(window.gone)
        if not window.passed_from and not window.passed_keys and known < queue.waiting:
            self._desk.metrics.queue_expired += queue.waiting - known
            queue.counts.expired += queue.waiting - known
            queue.waiting = known
            if not queue.dead:
                queue.bytes = sum(each.size for group in (window.entries, window.gone) for each in group.values())


def _read_again(queue: Queue) -> None:
    queue.reading = False
    queue.run()
