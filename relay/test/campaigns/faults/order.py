"""Checks that channels and queues are linearizable, and keep each sender's order.

A channel or queue is an append-only log, and the server reveals the order of its operations: an append returns its
offset, and a read returns the last one. So no search is needed. The history is linearizable exactly if that order
agrees with real time, which is to say that no operation falls before a position that some client had already seen when
the operation was called. (``ledger`` checks that an offset holds one message.)

Offsets are comparable only within an epoch.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable
from itertools import pairwise

Position = tuple[str, int]
"""An epoch and an offset."""


class OrderChecker:
    """Checks operations as they complete. ``wrong`` is called with the kind and description of each violation."""

    def __init__(self, wrong: Callable[[str, str], None]) -> None:
        self._wrong = wrong
        self._highest: dict[str, Position] = {}
        self._pending: dict[int, Position] = {}  # the bound of each append whose outcome is unknown
        self._sent: dict[tuple[Hashable, str, str], list[tuple[int, int]]] = defaultdict(list)
        self._ordered: dict[str, int] = {}

    def bound(self, name: str) -> Position:
        """Return the highest position seen so far. Call this before an operation, and pass it on with the result."""
        return self._highest.get(name, ("", 0))

    def appended(self, sender: Hashable, name: str, number: int, bound: Position, at: Position) -> None:
        """Record an acknowledged append. Each sender must send its numbers in ascending order."""
        self._sent[sender, name, at[0]].append((number, at[1]))
        self._check_append(name, number, bound, at)

    def unknown(self, number: int, bound: Position) -> None:
        """Record an append that may or may not take effect."""
        self._pending[number] = bound

    def seen(self, name: str, number: int, at: Position) -> None:
        """Record that a subscriber or consumer has received a message."""
        if number in self._pending:
            self._check_append(name, number, self._pending.pop(number), at)
        else:
            self._advance(name, at)

    def read(self, name: str, bound: Position, last: Position) -> None:
        """Record a read of a history that the server did not mark as stale. The history must be durable."""
        if last[1] < bound[1] or (bound[1] and last[0] != bound[0]):
            self._wrong("not_linearizable", f"a read of {name} ended at {last}, after {bound} had been seen")
        self._advance(name, last)

    def dequeued(self, queue: str, offset: int) -> None:
        """Record the first delivery of a message with the queue's one ordering key."""
        if offset <= (previous := self._ordered.get(queue, 0)):
            self._wrong("out_of_order", f"{offset} of {queue} was delivered after {previous}, with one ordering key")
        self._ordered[queue] = max(offset, previous)

    def end_round(self) -> None:
        """Check the order of each sender's acknowledged appends."""
        for (_, name, _), sent in self._sent.items():
            for (first, at), (second, then) in pairwise(sorted(sent)):
                if then < at:
                    self._wrong("out_of_order", f"{second} overtook {first} of the same sender in {name}")
        self._sent.clear()

    def _check_append(self, name: str, number: int, bound: Position, at: Position) -> None:
        if at[0] == bound[0] and at[1] <= bound[1]:
            self._wrong("not_linearizable", f"{number} is at {at} of {name}, but was sent after {bound} had been seen")
        self._advance(name, at)

    def _advance(self, name: str, at: Position) -> None:
        highest = self._highest.get(name)
        if highest is None or at[1] > highest[1] or at[0] != highest[0]:
            self._highest[name] = at
