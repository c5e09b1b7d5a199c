"""Makes priorities apply to a whole queue, although only a window of it is in memory.

A queue notes the priority of each message that it stores or reads. While they are all the same, or while the window
holds the whole queue, there is nothing else to do. Otherwise, there are up to three kinds of read:

- A *survey* looks for other priorities in a backlog that this process has inherited from an earlier run or leader.
- A *scan* fills the window's ``PriorityIndex``. New messages are added to that as they are stored.
- A read of *candidates* loads the messages that the index has found.

Surveys and scans happen only when the window needs nothing else. A new window waits for them for up to ``WAIT_S_MAX``,
and so does that of a resumed queue, which has read nothing during its pause.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from relay.core.queues.priority_index import PriorityIndex
from relay.core.queues.window import WindowEntry

if TYPE_CHECKING:
    from relay.core.queues.queue import Queue
    from relay.core.queues.registry import QueueRegistry
    from relay.core.queues.window import QueueWindow
    from relay.interfaces.records import QueueItem, QueuePut

WAIT_S_MAX: Final = 1.0
SCAN_PAGE_SIZE: Final = 1000
STALE_LINKS_MAX: Final = 1000
"""Messages that expire in the store stay in the index. It is rebuilt if it has this many beyond twice the queue."""

AddPage = Callable[[Sequence["QueueItem"], bool], None]
Load = Callable[["Queue", "QueueWindow", int, int, AddPage], None]
"""Reads up to a number of messages after a given one, and passes on the page and whether it is the last."""


class Lookahead:
    """Finds and loads the messages that overtake the windows of a node's queues."""

    __slots__ = ("_load", "_registry")

    def __init__(self, registry: QueueRegistry, load: Load) -> None:
        self._registry = registry
        self._load = load

    def must_wait(self, queue: Queue, window: QueueWindow, priority: int, now_ms: int) -> bool:
        """Return whether a message of ``priority`` must wait, because a better one is or may be in the store."""
        index = window.priority_index
        if index is not None and index.best_due_priority(now_ms) < priority:
            return True
        if not priority or not self._needs_search(queue, window):
            return False
        return self._registry.clock.seconds() < window.started_at + WAIT_S_MAX

    def note_put(self, queue: Queue, put: QueuePut) -> None:
        """Record a new message, after it has been offered to the window."""
        self._note_priority(queue, put.priority)
        window = queue.window
        index = None if window is None else window.priority_index
        if window is None or index is None or put.number <= index.cursor:
            return

        # After a gap, the scan continues: a put that failed may have been stored, with the same ordering key.
        is_next = index.caught_up and put.number == index.cursor + 1
        if index.link_count > 2 * queue.waiting + STALE_LINKS_MAX:
            window.drop_priority_index()
        elif is_next and not self._registry.is_index_memory_full():
            window.add_to_index(index, put, self._registry.now_ms())
        else:
            index.caught_up = False
            index.missed = True

    def note_page(self, queue: Queue, after: int, items: Sequence[QueueItem], is_last_page: bool) -> None:
        """Record the priorities in any page that was read, which may spare the survey some work."""
        for priority in {item.priority for item in items}:
            self._note_priority(queue, priority)
        if queue.survey_cursor is not None and after <= queue.survey_cursor:
            queue.survey_cursor = None if is_last_page else max(queue.survey_cursor, items[-1].number)

    def _note_priority(self, queue: Queue, priority: int) -> None:
        bit = 1 << priority
        if bit > queue.priority_mask and queue.window is not None:
            queue.window.drop_priority_index()  # It lacks the messages of what was the lowest priority.
        queue.priority_mask |= bit

    # --- searching ----------------------------------------------------------------------------------------------------

    def _needs_search(self, queue: Queue, window: QueueWindow) -> bool:
        if queue.has_mixed_priorities:
            is_known = window.priority_index is not None and window.priority_index.caught_up
        else:
            is_known = queue.survey_cursor is None
        if is_known or window.holds_whole_queue:
            return False
        return not (self._registry.is_index_memory_full() or self._registry.is_memory_full(queue))

    def search(self, queue: Queue, window: QueueWindow) -> bool:
        """Start reading the next page of the survey or scan. Return False if there is no need."""
        if not self._needs_search(queue, window):
            return False

        limit = queue.estimate_count(queue.rule.window_bytes, SCAN_PAGE_SIZE)
        if queue.has_mixed_priorities:
            self._scan(queue, window, limit)
        else:
            assert queue.survey_cursor is not None
            self._load(queue, window, queue.survey_cursor, limit, lambda items, is_last_page: None)
        return True

    def _scan(self, queue: Queue, window: QueueWindow, limit: int) -> None:
        if window.priority_index is None:
            lowest_priority = queue.priority_mask.bit_length() - 1
            window.priority_index = PriorityIndex(lowest_priority, window.memory)
        index = window.priority_index

        def add_page(items: Sequence[QueueItem], is_last_page: bool) -> None:
            if window.priority_index is not index:
                return
            now_ms = self._registry.now_ms()
            for item in items:
                window.add_to_index(index, item, now_ms)
            index.caught_up = is_last_page and not index.missed

            # The read may return a message before its put is confirmed. It must then not enter the window twice.
            if index.cursor > max(window.cursor, window.highest_read):
                window.highest_read = index.cursor
                window.caught_up = False

        index.missed = False
        self._load(queue, window, index.cursor, limit, add_page)

    # --- loading candidates -------------------------------------------------------------------------------------------

    def read_candidates(self, queue: Queue, window: QueueWindow) -> bool:
        """Start loading the best candidates. Return False if there are none, or if enough such messages are ready."""
        index = window.priority_index
        if index is None:
            return False
        priority = index.best_due_priority(self._registry.now_ms())
        if priority >= len(index.candidates):
            return False
        limit = self._count_to_load(queue, window, priority)
        if not limit:
            return False

        candidates = index.candidates[priority]
        numbers = candidates.next_numbers()
        after = numbers[0] - 1

        def add_page(items: Sequence[QueueItem], is_last_page: bool) -> None:
            if window.priority_index is not index:
                return
            last_number = numbers[-1] if is_last_page else items[-1].number
            candidates.mark_read(last_number)
            found = {item.number: item for item in items}
            for number in numbers:
                if number in found:
                    self._offer(queue, window, index, found[number])
                elif number <= last_number:
                    window.remove_from_index(number)

        self._load(queue, window, after, min(limit, numbers[-1] - after), add_page)
        return True

    def _count_to_load(self, queue: Queue, window: QueueWindow, priority: int) -> int:
        """Return how many messages to read. Each priority has a window's worth of space, whatever worse ones take."""
        ready = sum(len(level) for level in window.ready[: priority + 1])
        if self._registry.is_memory_full(queue):
            return 0 if ready else 1
        if ready * 2 >= window.size or (ready and window.ready_bytes >= window.bytes_max):
            return 0
        return queue.estimate_count(queue.rule.window_bytes, window.size - ready)

    def _offer(self, queue: Queue, window: QueueWindow, index: PriorityIndex, item: QueueItem) -> None:
        now_ms = self._registry.now_ms()
        if item.due_ms > now_ms:
            index.add_candidate(item.number, item.priority, item.due_ms)
        elif window.knows(item.number):
            return
        elif item.ordering_key in window.key_queues or index.has_due_predecessor(item, now_ms):
            index.defer(item)
        else:
            self._registry.loader.offer(window, WindowEntry.of(queue, item), now_ms, is_first_of_key=True)
