"""Holds the input for which a reactor iteration had no time, and serves its connections in turn.

Each connection has at most one read here, because it is paused until that read has been delivered. Within a
class, reads are ordered as in fair queuing: a small one overtakes larger ones, but none waits for more than a round.
"""

from __future__ import annotations

import heapq
import math
from collections import OrderedDict, deque
from collections.abc import Callable
from enum import IntEnum
from itertools import count
from operator import attrgetter
from typing import NamedTuple

from twisted.logger import Logger

_log = Logger()


class Priority(IntEnum):
    """The classes of waiting work, in the order in which an iteration serves them."""

    INTERACTIVE = 0
    """Small reads, such as those of health checks and quiet clients, and lost connections."""
    BULK = 1
    """Large reads."""
    SETUP = 2
    """The expensive start of a new connection. It comes last, so that the connections already started can finish."""


#: Each class is served until the queue as a whole has used this much processor time. Bulk reads get the most, because
#: short iterations would spend most of their time on sending. Handshakes get the least, because each causes several
#: times as much work in later iterations.
SERVE_UNTIL_S = {Priority.INTERACTIVE: 0.015, Priority.BULK: 0.05, Priority.SETUP: 0.006}

#: Once its time is over, a class still gets a share, so that it cannot starve. The share is this fraction of the time
#: that the iteration spent outside the queue, such as on links and timers, within the two limits below.
SHARE_OF_OTHER_WORK = 0.5
SHARE_S_MIN = 0.003
SHARE_S_MAX = 0.02

#: The fixed cost of a turn, as a number of bytes.
TURN_BYTES = 256

#: The cost of an entry that closes connections, in bytes. When thousands close together, small requests overtake them.
CLOSING_BYTES = 4096

#: Once a new connection has waited this long, newer ones go first. In order of arrival, every handshake would start
#: just before its client gives up, and none would finish.
SETUP_STALE_S = 2.0

#: After this long it goes first again, which bounds the queue. By then it has usually been closed.
SETUP_ABANDONED_S = 15.0

#: No handshake starts while this many have their expensive step ahead of them. Their first step is so cheap that
#: thousands could otherwise start within one round trip, and then wait longer than their clients do.
OPEN_SETUPS_MAX = 128


class _Entry(NamedTuple):
    added_at: float
    function: Callable[[], object]
    size: int


class _FairQueue:
    """Returns reads in the order in which they would finish if all were handled together, a byte of each at a time."""

    __slots__ = ("_entries", "_heap", "_numbers", "_progress")

    def __init__(self) -> None:
        self._entries: OrderedDict[int, _Entry] = OrderedDict()
        self._heap: list[tuple[float, int]] = []
        self._numbers = count()
        self._progress = 0.0  # The bytes that a connection would have been served if it had always been waiting.

    def __len__(self) -> int:
        return len(self._heap)

    def append(self, entry: _Entry) -> None:
        number = next(self._numbers)
        self._entries[number] = entry
        heapq.heappush(self._heap, (self._progress + entry.size, number))

    def oldest(self) -> _Entry:
        return next(iter(self._entries.values()))

    def pop(self) -> _Entry:
        waiting = len(self._heap)
        finishes_at, number = heapq.heappop(self._heap)
        entry = self._entries.pop(number)
        self._progress = min(self._progress + entry.size / waiting, finishes_at)
        return entry


class _SetupQueue:
    """Returns new connections in order of arrival, or the newest first while the oldest is stale.

    The connections in ``started`` go before both. New ones are hidden unless ``admits_new`` is true.
    """

    __slots__ = ("_entries", "_seconds", "is_paused", "open_count", "started")

    def __init__(self, seconds: Callable[[], float]) -> None:
        self._entries: deque[_Entry] = deque()
        self._seconds = seconds
        self.started: deque[_Entry] = deque()
        self.open_count = 0
        self.is_paused = False

    @property
    def admits_new(self) -> bool:
        return self.open_count < OPEN_SETUPS_MAX and not self.is_paused

    @property
    def has_paused_entries(self) -> bool:
        return self.is_paused and bool(self._entries)

    def __len__(self) -> int:
        return len(self.started) + (len(self._entries) if self.admits_new else 0)

    def append(self, entry: _Entry) -> None:
        self._entries.append(entry)

    def oldest(self) -> _Entry:
        return min((entries[0] for entries in (self._entries, self.started) if entries), key=attrgetter("added_at"))

    def pop(self) -> _Entry:
        if self.started:
            return self.started.popleft()
        waited_s = self._seconds() - self._entries[0].added_at
        if SETUP_STALE_S < waited_s < SETUP_ABANDONED_S:
            return self._entries.pop()
        return self._entries.popleft()


class ReadQueue:
    """A queue of callbacks for each priority.

    Args:
        seconds: The clock for waiting times.
        cpu_seconds: The clock for the shares, which must not shrink when other processes compete for the processor.

    Attributes:
        size: The number of waiting callbacks that can run now.
    """

    __slots__ = ("_cpu_seconds", "_interrupted_at", "_queues", "_seconds", "_setups", "size")

    def __init__(self, seconds: Callable[[], float], cpu_seconds: Callable[[], float]) -> None:
        self._cpu_seconds = cpu_seconds
        self._interrupted_at: float | None = None  # The processor time when ``serve`` last left callbacks waiting.
        self._seconds = seconds
        self._setups = _SetupQueue(seconds)
        self._queues: dict[Priority, _FairQueue | _SetupQueue] = {
            Priority.INTERACTIVE: _FairQueue(),
            Priority.BULK: _FairQueue(),
            Priority.SETUP: self._setups,
        }
        self.size = 0

    def add(self, priority: Priority, function: Callable[[], object], size: int = 0) -> None:
        """Call ``function``, which handles ``size`` bytes, when its turn comes."""
        self._queues[priority].append(_Entry(self._seconds(), function, TURN_BYTES + size))
        if priority is not Priority.SETUP or self.admits_setups:
            self.size += 1

    @property
    def admits_setups(self) -> bool:
        """Whether another handshake may start."""
        return self._setups.admits_new

    def count_open_setups(self, change: int) -> None:
        """Change the number of handshakes that have their expensive step ahead of them."""
        self.size -= len(self._setups)
        self._setups.open_count += change
        self.size += len(self._setups)

    def set_setups_paused(self, is_paused: bool) -> None:
        """Keep new handshakes from starting, or let them start again."""
        self.size -= len(self._setups)
        self._setups.is_paused = is_paused
        self.size += len(self._setups)

    def add_started_setup(self, function: Callable[[], object]) -> None:
        """Call ``function`` in the class ``SETUP``, ahead of the connections that have not started."""
        self._setups.started.append(_Entry(self._seconds(), function, TURN_BYTES))
        self.size += 1

    def delay_s(self) -> float:
        """Return how long the oldest callback has been waiting."""
        now = self._seconds()
        added_times = [queue.oldest().added_at for queue in self._queues.values() if queue]
        if self._setups.has_paused_entries:
            added_times.append(self._setups.oldest().added_at)
        return now - min(added_times, default=now)

    def serve(self, send_output: Callable[[], object]) -> None:
        """Run one iteration's share of the callbacks.

        ``send_output`` is called before any large reads, so that the responses to links and small reads do not wait.
        """
        started = self._cpu_seconds()
        other_work_s = 0.0 if self._interrupted_at is None else started - self._interrupted_at
        share_s = min(max(SHARE_OF_OTHER_WORK * other_work_s, SHARE_S_MIN), SHARE_S_MAX)
        for priority, until_s in SERVE_UNTIL_S.items():
            if priority is Priority.BULK and self._queues[priority]:
                send_output()
            self.serve_class(priority, max(started + until_s, self._cpu_seconds() + share_s))
        self._interrupted_at = self._cpu_seconds() if self.size else None

    def serve_class(self, priority: Priority, deadline: float = math.inf) -> None:
        """Run the callbacks of one priority until ``deadline``. At most as many run as were waiting."""
        queue = self._queues[priority]
        for _ in range(len(queue)):
            function = queue.pop().function
            self.size -= 1
            try:
                function()
            except Exception:  # noqa: BLE001 - logged; the other connections must still be served
                _log.failure("handling queued input failed")
            if not queue or self._cpu_seconds() >= deadline:
                return
