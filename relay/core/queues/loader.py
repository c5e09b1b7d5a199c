"""Loads messages from the store into the queues' in-memory windows.

A *window* is the part of a queue that is kept in memory (see ``window``). While a window has space, the loader reads
the next messages from the store and offers them to the window, until the end of the queue is reached.

A message in the window that is delayed or waiting for a retry gets its own timer. The window may also skip a delayed
message, leaving it in the store. All skipped messages of a queue share one timer, set for the earliest of them.
Skipped messages that can now be delivered are read before any new ones.

Each queue has at most one store read in progress. A message may be stored during that read without being added to the
window. In that case ``QueueWindow.missed`` is set, so that the end of the read is not mistaken for the end of the
queue.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay import errors
from relay.core.queues.cluster.claims import READ_RETRY_S, restore_lease
from relay.core.queues.lookahead import Lookahead
from relay.core.queues.window import DELAYED, RETRYING, WindowEntry
from relay.interfaces.records import is_end

if TYPE_CHECKING:
    from relay.core.queues.queue import Queue
    from relay.core.queues.registry import QueueRegistry
    from relay.core.queues.skipped_delays import SkippedDelays
    from relay.core.queues.window import QueueWindow
    from relay.interfaces.records import QueueItem

log = Logger()

REFILL_MARGIN: Final = 16
"""A refill reads this many messages more than the previous one could use."""
TIMER_S_MAX: Final = 86_400.0
"""The maximum delay of a timer. If a message is due later than this, its timer is set again once a day."""


class QueueLoader:
    """Fills the windows of all of a node's queues, and sets the timers for delayed messages."""

    __slots__ = ("_registry", "lookahead")

    def __init__(self, registry: QueueRegistry) -> None:
        self._registry = registry
        self.lookahead = Lookahead(registry, self._load)

    def offer(self, window: QueueWindow, entry: WindowEntry, now_ms: int, is_first_of_key: bool = False) -> None:
        """Offer a message to its queue's window, and set a timer if it is delayed or waiting for a retry.

        If a consumer has reported that it held the message before a leader change, the consumer's lease is restored.
        """
        if is_first_of_key:
            window.add_first_of_key(entry)
        else:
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
        if window.skipped_delays is None:
            return
        due_ms = window.skipped_delays.next_due_ms
        if due_ms and (queue.alarm is None or due_ms < queue.alarm_due_ms):
            if queue.alarm is not None:
                queue.alarm.cancel()
            queue.alarm_due_ms = due_ms
            delay_s = min(max(due_ms - now_ms, 0) / 1000, TIMER_S_MAX)
            queue.alarm = self._registry.wheel.call_later(delay_s, partial(self._on_alarm, queue))

    def _on_alarm(self, queue: Queue) -> None:
        queue.alarm = None
        window = queue.window
        if window is not None and window.skipped_delays is not None:
            now_ms = self._registry.now_ms()
            window.skipped_delays.advance(now_ms)
            self._set_alarm(queue, window, now_ms)
            queue.run()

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
        has_started = (
            self.lookahead.read_candidates(queue, window)
            or self._fill_window(queue, window)
            or self.lookahead.search(queue, window)
        )
        return has_started and not queue.is_reading

    def _fill_window(self, queue: Queue, window: QueueWindow) -> bool:
        """Start loading messages in the order of their numbers. Return False if the window needs none."""
        limit = window.load_count()
        if not limit:
            return False
        limit = queue.estimate_count(queue.rule.window_bytes, limit)
        if self._registry.is_memory_full(queue):
            # Memory is short: load one message at a time, so that every queue still makes progress.
            if window.entries:
                return False
            limit = 1

        refill_number = window.next_refill_number()
        if window.skipped_delays is not None and window.skipped_delays.has_due_block:
            self._read_due_block(queue, window, window.skipped_delays, limit)
        elif refill_number:
            self._refill_keys(queue, window, window.refill_start(refill_number), min(limit, window.refill_count))
        elif not window.caught_up:
            self._read_next_page(queue, window, limit)
        else:
            return False
        return True

    def postpone_reading(self, queue: Queue) -> None:
        """Load nothing more for a queue until the next reactor iteration."""
        queue.is_reading = True
        self._registry.clock.callLater(0, _retry_read, queue)

    def _read_next_page(self, queue: Queue, window: QueueWindow, limit: int) -> None:
        after = window.cursor

        def add_page(items: Sequence[QueueItem], is_last_page: bool) -> None:
            # If the cursor was rewound during the read, earlier messages (perhaps with the same ordering key) must come
            # first. Discard these; they will be reloaded.
            if window.cursor != after:
                return

            self._offer_items(queue, window, items)
            if items:
                window.cursor = items[-1].number
                window.highest_read = max(window.highest_read, window.cursor)
            if is_last_page and not window.missed:
                window.caught_up = True

        window.missed = False
        self._load(queue, window, after, limit, add_page)

    def _read_due_block(self, queue: Queue, window: QueueWindow, delays: SkippedDelays, limit: int) -> None:
        """Load a block of skipped delayed messages, of which at least one is due."""
        numbers = delays.next_numbers()
        after = numbers[0] - 1

        def add_page(items: Sequence[QueueItem], is_last_page: bool) -> None:
            skipped_numbers = set(numbers)
            self._offer_items(queue, window, [item for item in items if item.number in skipped_numbers])
            delays.mark_read(numbers[-1] if is_last_page else items[-1].number)

        self._load(queue, window, after, min(limit, numbers[-1] - after), add_page)

    def _refill_keys(self, queue: Queue, window: QueueWindow, start: int, limit: int) -> None:
        """Load the blocked messages that were skipped from number ``start`` on, whatever their ordering keys."""
        cursor = window.cursor

        def add_page(items: Sequence[QueueItem], is_last_page: bool) -> None:
            if window.cursor < cursor:  # after a rewind, the page may lack a requeued message
                return

            end = cursor if is_last_page else min(cursor, items[-1].number)
            keys = {key for key, number in window.skipped_keys.items() if start <= number <= end}
            for key in keys:
                del window.skipped_keys[key]
            candidates = [item for item in items if item.ordering_key in keys and item.number <= end]
            self._offer_items(queue, window, candidates)

            if keys <= window.skipped_keys.keys():  # no key could use the whole page
                first_unused = max((window.skipped_keys[key] for key in keys), default=start)
                window.refill_count = sum(item.number < first_unused for item in items) + REFILL_MARGIN
            else:
                window.refill_count = 2 * limit

            if end < window.cursor:
                for key in keys:
                    window.skipped_keys.setdefault(key, end + 1)

        self._load(queue, window, start - 1, limit, add_page)

    def _offer_items(self, queue: Queue, window: QueueWindow, items: Sequence[QueueItem]) -> None:
        now_ms = self._registry.now_ms()
        for item in items:
            # Fast path: the window would skip the message, like an earlier one with the same ordering key.
            first_skipped = window.skipped_keys.get(item.ordering_key)
            is_skipped = first_skipped is not None and first_skipped <= item.number
            if is_skipped and item.due_ms <= now_ms and not queue.claims:
                continue
            if not window.knows(item.number):
                self.offer(window, WindowEntry.of(queue, item), now_ms)

    def _load(
        self,
        queue: Queue,
        window: QueueWindow,
        after: int,
        limit: int,
        add_page: Callable[[Sequence[QueueItem], bool], None],
    ) -> None:
        """Read from the store, and call ``add_page(items, is_last_page)`` if that succeeds."""

        def loaded(items: Sequence[QueueItem] | errors.RelayError) -> None:
            if isinstance(items, errors.RelayError):
                log.warn("reading queue {queue}: {error}", queue=queue.name, error=str(items))
                self._registry.wheel.call_later(READ_RETRY_S, partial(_retry_read, queue))
                return

            queue.is_reading = False
            if window.is_read_outdated:
                window.is_read_outdated = False
            elif window is queue.window:
                is_last_page = is_end(items, limit)
                self.lookahead.note_page(queue, after, items, is_last_page)
                add_page(items, is_last_page)
                window.stale.clear()
                # A cancelled message can be gone from the store before it has been deducted from the counts.
                if window.caught_up and not queue.withheld:
                    self._recount(queue, window)
            queue.run()

        queue.is_reading = True
        self._registry.store.load(queue.realm, queue.name, after, limit, False, loaded)

    def _recount(self, queue: Queue, window: QueueWindow) -> None:
        """Correct the queue's counts, which may include messages that have expired in the store.

        The counts can be corrected only when all waiting messages are in memory.
        """
        in_memory = len(window.entries) + len(window.settling)
        if not window.skipped_delays and not window.skipped_keys and in_memory < queue.waiting:
            queue.count_expired(queue.waiting - in_memory)
            queue.waiting = in_memory
            if not queue.dead:
                queue.bytes = sum(entry.size for group in (window.entries, window.settling) for entry in group.values())


def _retry_read(queue: Queue) -> None:
    queue.is_reading = False
    if queue.window is not None:
        queue.window.stale.clear()  # The next read sees all that was settled during the wait.
    queue.run()
