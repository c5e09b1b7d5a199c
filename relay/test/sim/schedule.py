"""The simulator's event queue and each node's clock.

Time is in seconds since the start of the run. Simultaneous events run in the order in which they were scheduled.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any


class Event:
    """A scheduled call. ``function`` is None once it has run or been cancelled."""

    __slots__ = ("arguments", "at_s", "function", "life", "node")

    def __init__(
        self, at_s: float, node: Any, function: Callable[..., object] | None, arguments: tuple[Any, ...]
    ) -> None:
        self.at_s = at_s
        self.node = node
        self.life = 0 if node is None else node.life
        self.function = function
        self.arguments = arguments

    # The parts of IDelayedCall that relay uses.

    def cancel(self) -> None:
        """Cancel the call."""
        self.function = None

    def active(self) -> bool:
        """Return whether the call is still pending."""
        return self.function is not None

    def getTime(self) -> float:  # noqa: N802 - Twisted's name
        """Return when the call is due, in the schedule's time rather than the node's."""
        return self.at_s


class Schedule:
    """The queue of pending events, ordered by time."""

    __slots__ = ("_heap", "_number", "count", "now_s")

    def __init__(self) -> None:
        self.now_s = 0.0
        self.count = 0  # The number of events that have run.
        self._heap: list[tuple[float, int, Event]] = []
        self._number = 0

    def later(self, delay_s: float, node: Any, function: Callable[..., object], *arguments: Any) -> Event:
        """Schedule a call after ``delay_s``. If ``node`` is given, drop the call if its incarnation ends first."""
        event = Event(self.now_s + delay_s, node, function, arguments)
        self._number += 1
        heappush(self._heap, (event.at_s, self._number, event))
        return event

    def again(self, event: Event, at_s: float) -> None:
        """Postpone ``event`` until ``at_s``."""
        event.at_s = at_s
        self._number += 1
        heappush(self._heap, (at_s, self._number, event))

    def run(self, until_s: float) -> None:
        """Run all events up to ``until_s``. A node's events run through its ``enter`` method."""
        heap = self._heap
        while heap and heap[0][0] <= until_s:
            at_s, _, event = heappop(heap)
            function = event.function
            if function is None:
                continue
            self.now_s = at_s
            node = event.node
            if node is None:
                event.function = None
                self.count += 1
                function(*event.arguments)
            elif node.life == event.life:
                if node.paused_until_s > at_s:
                    self.again(event, node.paused_until_s)
                    continue
                event.function = None
                self.count += 1
                node.enter(function, event.arguments)
        self.now_s = until_s


class NodeClock:
    """The clock of one incarnation of a node. It advances by ``rate`` seconds per simulated second."""

    __slots__ = ("__weakref__", "_node", "_schedule", "_since_s", "_started_s", "rate")

    def __init__(self, schedule: Schedule, node: Any, rate: float, started_s: float) -> None:
        self._schedule = schedule
        self._node = node
        self._since_s = schedule.now_s
        self._started_s = started_s
        self.rate = rate

    def seconds(self) -> float:
        """Return the node's local time."""
        return self._started_s + (self._schedule.now_s - self._since_s) * self.rate

    def callLater(self, delay: float, function: Callable[..., object], *arguments: Any) -> Event:
        """Schedule a call after ``delay`` seconds of the node's local time."""
        return self._schedule.later(delay / self.rate, self._node, function, *arguments)
