"""Runs the deadlines of many connections on a single reactor timer, set for the earliest deadline.

Transports that retransmit after 30 ms cannot use ``relay.util.timer_wheel``, which ticks every 50 ms. They need finer
deadlines, and a timer that costs nothing while all connections are idle.

Connections with the same deadline share a bucket. A port with thousands of connections rounds its deadlines to a
multiple of ``grain`` seconds, so that the timer fires less often. When a deadline is moved earlier, the connection also
stays in its old bucket. That stale entry is skipped when the old bucket expires.
"""

from __future__ import annotations

import heapq
import typing
from collections.abc import Callable
from typing import Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

log = Logger()

GRAIN_S: Final = 0.005
"""The granularity of deadlines, in seconds, for ports whose connections retransmit after about 30 ms."""


class HasDeadline(typing.Protocol):
    """An entry of a ``DeadlineHeap``. The heap sets ``due`` to the entry's deadline, or to 0 if it has none."""

    due: float


class DeadlineHeap[D: HasDeadline]:
    """Calls ``expire(entry)`` at most ``grain`` seconds after each deadline. ``now`` returns the time in seconds."""

    __slots__ = ("_buckets", "_call", "_call_at", "_clock", "_expire", "_grain", "_now", "_times")

    def __init__(
        self, clock: IReactorTime, now: Callable[[], float], expire: Callable[[D], None], grain: float = 0.0
    ) -> None:
        self._clock = clock
        self._now = now
        self._expire = expire
        self._grain = grain
        self._times: list[float] = []
        self._buckets: dict[float, list[D]] = {}
        self._call: IDelayedCall | None = None
        self._call_at = 0.0

    def __len__(self) -> int:
        return sum(map(len, self._buckets.values()))

    def add(self, entry: D, at: float) -> None:
        """Set the entry's deadline to ``at``, unless it already has an earlier one."""
        grain = self._grain
        if grain:
            at = (at // grain + 1) * grain
        if entry.due and entry.due <= at:
            return

        entry.due = at
        bucket = self._buckets.get(at)
        if bucket is not None:
            bucket.append(entry)
            return

        self._buckets[at] = [entry]
        heapq.heappush(self._times, at)
        if self._call is None or at < self._call_at:
            self._schedule_timer()

    def stop(self) -> None:
        """Cancel all deadlines."""
        self._times.clear()
        self._buckets.clear()
        if self._call is not None and self._call.active():
            self._call.cancel()
        self._call = None

    def _schedule_timer(self) -> None:
        if self._call is not None:
            self._call.cancel()
        at = self._call_at = self._times[0]
        self._call = self._clock.callLater(max(0.0, at - self._now()), self._expire_due_entries)

    def _expire_due_entries(self) -> None:
        self._call = None
        now = max(self._now(), self._call_at)  # the reactor's clock may lag slightly
        times = self._times

        # Collect the entries first, so that those added by a callback expire in a later reactor iteration.
        expired = []
        while times and times[0] <= now:
            deadline = heapq.heappop(times)
            for entry in self._buckets.pop(deadline):
                if entry.due == deadline:
                    entry.due = 0.0
                    expired.append(entry)

        for entry in expired:
            try:
                self._expire(entry)
            except Exception:  # noqa: BLE001 - a bug in one connection must not affect the others
                log.failure("unexpected error in a connection's timer")

        if times and self._call is None:
            self._schedule_timer()
