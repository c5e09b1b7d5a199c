"""A compact index, by due time, of the delayed messages that did not fit in a queue's window.

Consecutive message numbers form *blocks*. For each block, the index has a bitmask of the skipped messages and the
earliest of their due times. When that time comes, only that block is read from the store. The queue's ``messages_max``
bounds the size of the index.
"""

from __future__ import annotations

import heapq
from typing import Final

BLOCK_SIZE: Final = 128


class SkippedDelays:
    """The skipped delayed messages of one queue. The object is true if there are any."""

    __slots__ = ("_due_blocks", "_due_times", "_masks", "_schedule", "_unread")

    def __init__(self) -> None:
        self._masks: dict[int, int] = {}
        self._due_times: dict[int, int] = {}  # of the blocks that are not due yet
        self._schedule: list[tuple[int, int]] = []  # a heap of (due time, block), some of which are outdated
        self._due_blocks: list[int] = []  # a heap, so that overdue messages are loaded in the order of their numbers
        self._unread: list[int] = []  # the rest of the block that is being loaded

    def __bool__(self) -> bool:
        return bool(self._masks or self._unread)

    @property
    def next_due_ms(self) -> int:
        """The time at which to call ``advance``, or 0 if there is no need."""
        return self._schedule[0][0] if self._schedule else 0

    @property
    def has_due_block(self) -> bool:
        """Whether ``next_numbers`` may be called."""
        return bool(self._due_blocks or self._unread)

    def add(self, number: int, due_ms: int) -> None:
        """Record a skipped message."""
        block, bit = divmod(number, BLOCK_SIZE)
        mask = self._masks.get(block, 0)
        self._masks[block] = mask | (1 << bit)
        if mask and self._due_times.get(block, 0) <= due_ms:
            return

        self._due_times[block] = due_ms
        heapq.heappush(self._schedule, (due_ms, block))
        if len(self._schedule) > 2 * len(self._due_times):  # most entries are outdated
            self._schedule = sorted((time_ms, block) for block, time_ms in self._due_times.items())

    def advance(self, now_ms: int) -> None:
        """Mark the blocks that have a message due by ``now_ms``."""
        while self._schedule and self.next_due_ms <= now_ms:
            due_ms, block = heapq.heappop(self._schedule)
            if self._due_times.get(block) == due_ms:
                del self._due_times[block]
                heapq.heappush(self._due_blocks, block)

    def next_numbers(self) -> list[int]:
        """Return the unread message numbers of the first block that is due, in ascending order."""
        if not self._unread:
            block = heapq.heappop(self._due_blocks)
            mask = self._masks.pop(block)
            self._unread = [block * BLOCK_SIZE + bit for bit in range(mask.bit_length()) if mask & (1 << bit)]
        return self._unread

    def mark_read(self, last_number: int) -> None:
        """Record that the result of ``next_numbers`` has been read up to ``last_number``."""
        self._unread = [number for number in self._unread if number > last_number]
