"""An index of the messages outside a queue's window that should overtake those in it.

Stores list messages only by number. If a backlog mixes priorities, ``lookahead`` therefore reads it once, and records
here which messages have a better priority than the rest. These *candidates* are loaded ahead of the window's cursor.
The cursor still passes every message, so one that is missing from the index is late, but never lost.

The messages with one ordering key form a *chain*, and only the first of them is a candidate. A delayed message must not
hold up the others, so it is *set aside* when it becomes the first. Once it is due, it counts again: later candidates
with its key are *deferred* until it has been settled.

A message with an ordering key takes about 120 bytes here, or 420 if it is delayed.
"""

from __future__ import annotations

import heapq
from itertools import islice
from operator import indexOf
from typing import TYPE_CHECKING, Final

from relay.core.queues.skipped_delays import SkippedDelays
from relay.interfaces.records import PRIORITIES

if TYPE_CHECKING:
    from relay.core.queues.window import MemoryUsage
    from relay.interfaces.records import QueueItem, QueuePut

LINK_BYTES: Final = 120
"""The approximate memory that one message with an ordering key takes in the index."""
DELAY_BYTES: Final = 300
"""The further memory that such a message takes if it is delayed."""


def _link_to(message: QueueItem | QueuePut) -> int:
    """Pack a message's number and priority into one integer."""
    return message.number * PRIORITIES + message.priority


class _Delay:
    """The due time of a delayed message with an ordering key, and the hash of that key."""

    __slots__ = ("due_ms", "key_hash")

    def __init__(self, due_ms: int, key_hash: int) -> None:
        self.due_ms = due_ms
        self.key_hash = key_hash


class PriorityIndex:
    """The candidates of one queue, and the order of its messages that have ordering keys.

    Attributes:
        candidates: The numbers and due times of the candidates of each priority above ``lowest_priority``.
        cursor: The number of the last message that was added.
        caught_up: Whether every stored message has been added.
        missed: Whether a message was stored during the current store read, but was not added.
        link_count: The number of messages with an ordering key that the index remembers.
    """

    __slots__ = (
        "_deferred",
        "_delays",
        "_last_numbers",
        "_memory",
        "_set_aside",
        "_successors",
        "candidates",
        "caught_up",
        "cursor",
        "link_count",
        "missed",
    )

    def __init__(self, lowest_priority: int, memory: MemoryUsage) -> None:
        self.candidates = tuple(SkippedDelays() for _ in range(lowest_priority))
        self.cursor = 0
        self.caught_up = False
        self.missed = False
        self.link_count = 0
        self._memory = memory
        # There can be a million of these, so the tables hold only integers. Keys with one hash wait for each other.
        self._last_numbers: dict[int, int] = {}  # by the hash of the ordering key
        self._successors: dict[int, int] = {}  # number -> its successor's link
        self._delays: dict[int, _Delay] = {}  # by number
        self._set_aside: dict[int, dict[int, _Delay]] = {}  # by hash, and then by ascending number
        self._deferred: dict[int, list[int]] = {}  # by hash, a heap of links

    def add(self, message: QueueItem | QueuePut, *, is_loaded: bool, is_delayed: bool) -> None:
        """Record a waiting message. Call this in the order of the numbers."""
        number = message.number
        if message.ordering_key:
            key_hash = hash(message.ordering_key)
            predecessor = self._last_numbers.get(key_hash)
            self._last_numbers[key_hash] = number
            self.link_count += 1
            self._memory.index_bytes += LINK_BYTES
            if is_delayed:
                self._delays[number] = _Delay(message.due_ms, key_hash)
                self._memory.index_bytes += DELAY_BYTES

            if predecessor is not None:
                self._successors[predecessor] = _link_to(message)
                return
            if is_delayed:
                self._set_first_aside(number)
        if not is_loaded:
            self.add_candidate(number, message.priority, message.due_ms)

    def add_candidate(self, number: int, priority: int, due_ms: int = 0) -> None:
        """Have a message loaded once it is due, unless it has the lowest priority."""
        if priority < len(self.candidates):
            self.candidates[priority].add(number, due_ms)

    def remove(self, number: int, ordering_key: str = "") -> list[tuple[int, int]]:
        """Forget a message that is settled or gone, and that waited for no other.

        Returns:
            The numbers and priorities of the messages that no longer wait for it.
        """
        delay = self._forget_delay(number)
        key_hash = hash(ordering_key) if delay is None else delay.key_hash
        freed = self._pop_deferred(key_hash, number) if self._deferred else []

        if number in self._successors or self._last_numbers.get(key_hash) == number:
            self._forget_link()
        link = self._unchain_first(number, key_hash)
        while link is not None:
            successor, priority = divmod(link, PRIORITIES)
            freed.append((successor, priority))
            link = self._set_first_aside(successor) if successor in self._delays else None
        return freed

    def splice_out(self, item: QueueItem) -> None:
        """Forget a deleted message if it waited for a predecessor, for which its successor then waits."""
        predecessor = self._find_predecessor(item)
        if predecessor is None:
            return
        link = self._successors.pop(item.number, None)
        if link is None:
            del self._successors[predecessor]
            self._last_numbers[hash(item.ordering_key)] = predecessor
        else:
            self._successors[predecessor] = link
        self._forget_link()
        self._forget_delay(item.number)

    def make_due(self, item: QueueItem, now_ms: int) -> None:
        """Record that the delay or the backoff of a message has been ended."""
        if item.number > self.cursor:
            return  # The scan will find it.
        if item.number in self._delays:
            self._delays[item.number].due_ms = now_ms
        if self._find_predecessor(item) is None:
            self.add_candidate(item.number, item.priority)

    def has_due_predecessor(self, item: QueueItem, now_ms: int) -> bool:
        """Return whether a candidate must wait for an earlier message that was set aside, and has become due."""
        for number, delay in self._set_aside.get(hash(item.ordering_key), {}).items():
            if number >= item.number:
                break
            if delay.due_ms <= now_ms:
                return True
        return False

    def defer(self, item: QueueItem) -> None:
        """Have ``remove`` return a candidate again, when another message with its ordering key is settled."""
        heapq.heappush(self._deferred.setdefault(hash(item.ordering_key), []), _link_to(item))

    def _pop_deferred(self, key_hash: int, settled_number: int) -> list[tuple[int, int]]:
        """Return the first deferred candidate of a key, if it has one. The others would only be deferred again."""
        links = self._deferred.get(key_hash, [])
        while links and links[0] // PRIORITIES == settled_number:
            heapq.heappop(links)
        first = [divmod(heapq.heappop(links), PRIORITIES)] if links else []
        if not links:
            self._deferred.pop(key_hash, None)
        return first

    def _find_predecessor(self, item: QueueItem) -> int | None:
        # Only operators' commands need this, so a search is cheaper than a second table. They concern recent jobs most.
        if not item.ordering_key:
            return None
        try:
            position = indexOf(reversed(self._successors.values()), _link_to(item))
        except ValueError:
            return None
        return next(islice(reversed(self._successors), position, None))

    def _unchain_first(self, number: int, key_hash: int) -> int | None:
        """Take the first message off its chain, and return the link to its successor."""
        if self._last_numbers.get(key_hash) == number:
            del self._last_numbers[key_hash]
        return self._successors.pop(number, None)

    def _set_first_aside(self, number: int) -> int | None:
        """Set the delayed first message of a chain aside, and return the link to its successor."""
        delay = self._delays[number]
        self._set_aside.setdefault(delay.key_hash, {})[number] = delay
        return self._unchain_first(number, delay.key_hash)

    def _forget_link(self) -> None:
        self.link_count -= 1
        self._memory.index_bytes -= LINK_BYTES

    def _forget_delay(self, number: int) -> _Delay | None:
        delay = self._delays.pop(number, None)
        if delay is None:
            return None
        self._memory.index_bytes -= DELAY_BYTES
        set_aside = self._set_aside.get(delay.key_hash, {})
        if set_aside.pop(number, None) is not None:
            self._forget_link()
            if not set_aside:
                del self._set_aside[delay.key_hash]
        return delay

    def best_due_priority(self, now_ms: int) -> int:
        """Return the best priority that has a candidate to load, or ``PRIORITIES`` if there is none."""
        for priority, candidates in enumerate(self.candidates):
            candidates.advance(now_ms)
            if candidates.has_due_block:
                return priority
        return PRIORITIES

    def release(self) -> None:
        """Stop counting this index's memory, before it is discarded."""
        self._memory.index_bytes -= self.link_count * LINK_BYTES + len(self._delays) * DELAY_BYTES
