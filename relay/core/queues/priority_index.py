"""An index of the messages outside a queue's window that should overtake those in it.

Stores list messages only by number. If a backlog mixes priorities, ``lookahead`` therefore reads it once, and records
here which messages have a better priority than the rest. These *candidates* are loaded ahead of the window's cursor.
The cursor still passes every message, so one that is missing from the index is late, but never lost.

A message with an ordering key becomes a candidate only when its predecessor with that key has been settled.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from relay.core.queues.skipped_delays import SkippedDelays
from relay.interfaces.records import PRIORITIES

if TYPE_CHECKING:
    from relay.core.queues.window import MemoryUsage
    from relay.interfaces.records import QueueItem, QueuePut

LINK_BYTES: Final = 120
"""The approximate memory that one message with an ordering key takes in the index."""


class PriorityIndex:
    """The candidates of one queue, and the order of its messages that have ordering keys.

    Attributes:
        candidates: The numbers and due times of the candidates of each priority above ``lowest_priority``.
        cursor: The number of the last message that was added.
        caught_up: Whether every stored message has been added.
        missed: Whether a message was stored during the current store read, but was not added.
    """

    __slots__ = ("_last_numbers", "_memory", "_successors", "candidates", "caught_up", "cursor", "missed")

    def __init__(self, lowest_priority: int, memory: MemoryUsage) -> None:
        self.candidates = tuple(SkippedDelays() for _ in range(lowest_priority))
        self.cursor = 0
        self.caught_up = False
        self.missed = False
        self._memory = memory
        # There can be a million of these, so the tables hold only integers. Keys with one hash wait for each other.
        self._last_numbers: dict[int, int] = {}  # by the hash of the ordering key
        self._successors: dict[int, int] = {}  # number -> successor's number * PRIORITIES + successor's priority

    @property
    def link_count(self) -> int:
        """The number of messages with an ordering key that the index remembers."""
        return len(self._last_numbers) + len(self._successors)

    def add(self, message: QueueItem | QueuePut, is_loaded: bool) -> None:
        """Record a waiting message. Call this in the order of the numbers."""
        if message.ordering_key:
            key_hash = hash(message.ordering_key)
            predecessor = self._last_numbers.get(key_hash)
            self._last_numbers[key_hash] = message.number
            self._memory.index_bytes += LINK_BYTES
            if predecessor is not None:
                self._successors[predecessor] = message.number * PRIORITIES + message.priority
                return
        if not is_loaded:
            self.add_candidate(message.number, message.priority, message.due_ms)

    def add_candidate(self, number: int, priority: int, due_ms: int = 0) -> None:
        """Have a message loaded once it is due, unless it has the lowest priority."""
        if priority < len(self.candidates):
            self.candidates[priority].add(number, due_ms)

    def remove(self, number: int, ordering_key: str = "") -> tuple[int, int] | None:
        """Forget a message that is settled or gone. Return the number and priority of its successor, if it has one."""
        successor = self._successors.pop(number, None)
        if successor is not None:
            self._memory.index_bytes -= LINK_BYTES
            return divmod(successor, PRIORITIES)

        key_hash = hash(ordering_key)
        if self._last_numbers.get(key_hash) == number:
            del self._last_numbers[key_hash]
            self._memory.index_bytes -= LINK_BYTES
        return None

    def best_due_priority(self, now_ms: int) -> int:
        """Return the best priority that has a candidate to load, or ``PRIORITIES`` if there is none."""
        for priority, candidates in enumerate(self.candidates):
            candidates.advance(now_ms)
            if candidates.has_due_block:
                return priority
        return PRIORITIES

    def release(self) -> None:
        """Stop counting this index's memory, before it is discarded."""
        self._memory.index_bytes -= self.link_count * LINK_BYTES
