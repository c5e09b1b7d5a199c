"""Holds the input for which a reactor iteration had no time, and serves its connections in turn.

Each connection has at most one read here, because it is paused until that read has been delivered.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple

from twisted.logger import Logger

_log = Logger(namespace="relay.reactor.turn")


class Priority(IntEnum):
    """The classes of waiting work, in the order in which an iteration serves them."""

    INTERACTIVE = 0
    """Small reads, such as those of health checks and quiet clients, and lost connections."""
    MODERATE = 1
    """Reads of medium size. A quiet client has one after a pause, and must not then stay behind every busy one."""
    BULK = 2
    """Large reads."""
    SETUP = 3
    """The expensive start of a new connection. It comes last, so that the connections already started can finish."""


#: Each class is served until the queue as a whole has used this much processor time. Bulk reads get the most, because
#: short iterations would spend most of their time on sending. Handshakes get the least, because each causes several
#: times as much work in later iterations.
SERVE_UNTIL_S = {Priority.INTERACTIVE: 0.015, Priority.MODERATE: 0.02, Priority.BULK: 0.03, Priority.SETUP: 0.006}

#: Once its time is over, a class still gets this much, so that it cannot starve.
SHARE_S_MIN = 0.003

#: Once a new connection has waited this long, newer ones go first. In order of arrival, every handshake would start
#: just before its client gives up, and none would finish.
SETUP_STALE_S = 2.0

#: After this long it goes first again, which bounds the queue. By then it has usually been closed.
SETUP_ABANDONED_S = 15.0


class _Entry(NamedTuple):
    added_at: float
    function: Callable[[], object]


class ReadQueue:
    """A queue of callbacks for each priority.

    Args:
        seconds: The clock for waiting times.
        cpu_seconds: The clock for the shares, which must not shrink when other processes compete for the processor.

    Attributes:
        size: The number of waiting callbacks.
    """

    __slots__ = ("_cpu_seconds", "_queues", "_seconds", "size")

    def __init__(self, seconds: Callable[[], float], cpu_seconds: Callable[[], float]) -> None:
        self._cpu_seconds = cpu_seconds
        self._seconds = seconds
        self._queues: list[deque[_Entry]] = [deque() for _ in Priority]
        self.size = 0

    def add(self, priority: Priority, function: Callable[[], object]) -> None:
        """Call ``function`` when its turn comes."""
        self._queues[priority].append(_Entry(self._seconds(), function))
        self.size += 1

    def delay_s(self) -> float:
        """Return how long the oldest callback has been waiting."""
        now = self._seconds()
        added_times = [queue[0].added_at for queue in self._queues if queue]
        return now - min(added_times, default=now)

    def setup_delay_s(self) -> float:
        """Return how long the oldest new connection has been waiting for its handshake."""
        queue = self._queues[Priority.SETUP]
        return self._seconds() - queue[0].added_at if queue else 0.0

    def serve(self) -> None:
        """Run one iteration's share of the callbacks."""
        started = self._cpu_seconds()
        for priority, until_s in SERVE_UNTIL_S.items():
            self.serve_class(priority, max(started + until_s, self._cpu_seconds() + SHARE_S_MIN))

    def serve_class(self, priority: Priority, deadline: float = math.inf) -> None:
        """Run the callbacks of one priority until ``deadline``. Those that they add wait for the next call."""
        queue = self._queues[priority]
        for _ in range(len(queue)):
            oldest = queue[0]
            if priority is Priority.SETUP and SETUP_STALE_S < self._seconds() - oldest.added_at < SETUP_ABANDONED_S:
                function = queue.pop().function
            else:
                function = queue.popleft().function
            self.size -= 1
            try:
                function()
            except Exception:  # noqa: BLE001 - logged; the other connections must still be served
                _log.failure("handling queued input failed")
            if self._cpu_seconds() >= deadline:
                return
