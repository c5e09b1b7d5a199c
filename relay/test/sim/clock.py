"""A heap-based version of Twisted's ``Clock``, whose repeated sorting would take half of a simulation's time."""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from typing import Any

from twisted.internet.task import Clock

from relay.test.sim.schedule import Event


class QuickClock(Clock):
    """Runs calls in the same order as ``Clock``. They can be cancelled, but not delayed or listed."""

    def __init__(self) -> None:
        super().__init__()
        self._heap: list[tuple[float, int, Event]] = []
        self._numbers = count()

    # IReactorTime

    def callLater(self, delay: float, function: Any, *arguments: Any) -> Any:  # type: ignore[override]  # no keywords
        """Schedule a call. The result implements only the parts of ``IDelayedCall`` that relay uses."""
        event = Event(self.rightNow + delay, None, function, arguments)
        heappush(self._heap, (event.at_s, next(self._numbers), event))
        return event

    def advance(self, amount: float) -> None:
        """Advance the time, and run all calls that become due."""
        self.rightNow += amount
        heap = self._heap
        while heap and heap[0][0] <= self.rightNow:
            event = heappop(heap)[2]
            function: Callable[..., object] | None = event.function
            if function is not None:
                event.function = None
                function(*event.arguments)
