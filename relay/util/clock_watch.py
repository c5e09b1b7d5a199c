"""Detects jumps in the system clock, and notifies code that waits for a wall-clock time.

Timeouts, leases and backoffs are durations, measured by the reactor's monotonic clock. Wall-clock deadlines, such as
``deliver_at`` and token expiry, are converted to durations and use the same timers. The timer for a wall-clock deadline
therefore fires at the wrong time if the system clock is set or the host is suspended.

The same poll detects freezes of this process, because they make it late.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from twisted.internet.base import ReactorBase
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

from relay.util.beat import delay_to_beat
from relay.util.monotonic_clock import SuspendCounter

POLL_S: Final = 0.25
"""Seconds between comparisons of the system clock with the monotonic clock.

A jump is detected within ``POLL_S`` seconds, so it delays a wall-clock deadline by at most ``POLL_S``.
"""
STEP_S: Final = 0.25
"""The smallest clock jump to report, in seconds. Smaller ones accumulate until they reach this size."""
STEP_LOGGED_S: Final = 2.0
FREEZE_S: Final = 1.5
"""A poll that is this late shows that the process was frozen."""
WAKING_S: Final = 5.0
"""A client that is found gone this soon after a freeze of this process is assumed to have left because of it."""

log = Logger()


class ClockWatch:
    """Provides wall-clock time, and reports jumps in it.

    Use ``now`` instead of the system clock for calculations. If the system clock jumps, ``now`` does not follow it
    until the listeners are notified. When you receive a wall-clock time from outside, call ``check`` first to detect
    any recent jump.

    Attributes:
        listeners: The functions to call after a jump. Each receives the size of the jump in seconds, which is negative
            if the clock went back.
        detects_freezes: False with a simulated clock, whose large steps stand for time that passes normally.
    """

    def __init__(self, clock: IReactorTime, wall: Callable[[], float]) -> None:
        self.listeners: list[Callable[[float], object]] = []
        self._clock = clock
        self._wall_clock = wall
        self._offset_s = self._reported_offset_s = wall() - clock.seconds()
        self._poll_timer: IDelayedCall | None = None
        self.detects_freezes: bool = isinstance(clock, ReactorBase)
        self._suspends = SuspendCounter()
        self._last_running_at_s = math.inf
        self._woke_at_s = -math.inf

    def now(self) -> float:
        """Return the Unix time in seconds, ignoring any jump of the system clock that has not been detected yet."""
        return self._clock.seconds() + self._offset_s

    def start(self) -> None:
        """Start comparing the clocks periodically."""
        self._poll_timer = self._clock.callLater(delay_to_beat(self._clock, POLL_S), self._poll)

    def stop(self) -> None:
        """Stop comparing the clocks."""
        if self._poll_timer is not None:
            self._poll_timer.cancel()
            self._poll_timer = None

    def _poll(self) -> None:
        self._poll_timer = self._clock.callLater(delay_to_beat(self._clock, POLL_S), self._poll)
        self._notice_freeze()
        self.check()

    def was_just_frozen(self) -> bool:
        """Return whether this process was frozen, or its host suspended, within the last ``WAKING_S`` seconds."""
        self._notice_freeze()  # The caller may run before the overdue poll.
        return self._clock.seconds() - self._woke_at_s < WAKING_S

    def _notice_freeze(self) -> None:
        if not self.detects_freezes or self._poll_timer is None:
            return
        now_s = self._clock.seconds()
        running_at_s = now_s + self._suspends.total_s()
        if running_at_s - self._last_running_at_s > POLL_S + FREEZE_S:
            self._woke_at_s = now_s
        self._last_running_at_s = running_at_s

    def check(self) -> float:
        """Compare the clocks now, report any jump, and return the Unix time in seconds."""
        self._offset_s = self._wall_clock() - self._clock.seconds()
        jump_s = self._offset_s - self._reported_offset_s
        if abs(jump_s) >= STEP_S:
            self._reported_offset_s = self._offset_s
            self._report_jump(jump_s)
        return self.now()

    def _report_jump(self, jump_s: float) -> None:
        if abs(jump_s) >= STEP_LOGGED_S:
            direction = "forward" if jump_s > 0 else "back"
            log.warn(
                "this node's time jumped {way} by {by_s:.0f} s; either the system clock changed, or the node adopted "
                "its cluster's time, or Redis's",
                way=direction,
                by_s=abs(jump_s),
            )
        for listener in self.listeners:
            try:
                listener(jump_s)
            except Exception:  # noqa: BLE001 - logged; one failing listener must not block the others
                log.failure("handling a change of the system clock failed")
