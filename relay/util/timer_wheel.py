"""A timer wheel that serves many deadlines (pings, call timeouts, resume windows) with one reactor timer.

Adding, cancelling and expiring a deadline each cost one dict operation. A deadline fires up to one tick (``tick_s``)
late, and never early.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

from relay.util.coroutines import APPLICATION_EXCEPTIONS

TICK_S: Final = 0.05
"""The wheel's resolution. It is precise enough for call deadlines, and 20 wake-ups a second cost almost nothing."""

log = Logger(namespace="relay.core.wheel")


class TimerEntry:
    """Base class for objects with a deadline. Subclasses implement ``expire``. Only the wheel uses ``bucket``."""

    __slots__ = ("bucket",)

    bucket: dict[TimerEntry, None] | None

    def __init__(self) -> None:
        self.bucket = None

    def cancel(self) -> None:
        """Cancel the deadline, if there is one."""
        if self.bucket is not None:
            self.bucket.pop(self, None)
            self.bucket = None

    def expire(self) -> None:
        """Called when the deadline has passed."""
        raise NotImplementedError


class TimerCall(TimerEntry):
    """A timer that calls ``function()`` when it expires."""

    __slots__ = ("function",)

    def __init__(self, function: Callable[[], object]) -> None:
        super().__init__()
        self.function = function

    def expire(self) -> None:
        """Call the function."""
        self.function()


class TimerWheel:
    """Groups deadlines into buckets that each cover ``tick_s`` seconds.

    On each tick, it fires the deadlines in the buckets whose time has passed.
    """

    __slots__ = ("_buckets", "_next", "_slot", "clock", "tick_s")

    def __init__(self, clock: IReactorTime, tick_s: float = TICK_S) -> None:
        self.clock = clock
        self.tick_s = tick_s
        self._buckets: dict[int, dict[TimerEntry, None]] = {}
        self._slot = 0
        self._next: IDelayedCall | None = None

    def start(self) -> None:
        """Start ticking."""
        self._slot = int(self.clock.seconds() / self.tick_s)
        self._next = self.clock.callLater(self.tick_s, self._tick)

    def stop(self) -> None:
        """Stop ticking. Pending deadlines remain on the wheel."""
        if self._next is not None and self._next.active():
            self._next.cancel()
        self._next = None

    def add(self, timed: TimerEntry, delay_s: float) -> None:
        """Call ``timed.expire`` after ``delay_s``, at most one tick late. This replaces its previous deadline."""
        slot = int((self.clock.seconds() + delay_s) / self.tick_s) + 1
        if slot <= self._slot:
            slot = self._slot + 1
        bucket, before = self._buckets.get(slot), timed.bucket
        if bucket is None:
            bucket = self._buckets[slot] = {}
        elif bucket is before:
            return  # a busy connection sets the same deadline a hundred times
        if before is not None:
            timed.cancel()
        bucket[timed] = None
        timed.bucket = bucket

    def after(self, delay_s: float, function: Callable[[], object]) -> TimerCall:
        """Call ``function`` once, ``delay_s`` from now."""
        call = TimerCall(function)
        self.add(call, delay_s)
        return call

    def __len__(self) -> int:
        return sum(map(len, self._buckets.values()))

    def _tick(self) -> None:
        now = int(self.clock.seconds() / self.tick_s)
        # After a suspend many slots may have passed, so visit the existing buckets instead of every slot.
        due = (
            range(self._slot + 1, now + 1)
            if now - self._slot <= len(self._buckets)
            else sorted(slot for slot in self._buckets if slot <= now)
        )
        self._slot = now
        for slot in due:
            bucket = self._buckets.pop(slot, {})
            for timed in list(bucket):
                # Skip entries that an earlier callback in this bucket cancelled or rescheduled.
                if timed.bucket is bucket:
                    timed.bucket = None
                    self._expire(timed)
        self._next = self.clock.callLater(self.tick_s, self._tick)

    @staticmethod
    def _expire(timed: TimerEntry) -> None:
        try:
            timed.expire()
        except APPLICATION_EXCEPTIONS:  # a bug in one callback must not block the others
            log.failure("a deadline failed")
