"""Notices that somebody has set the machine's clock, and tells whoever waits for a time of day.

Time-outs, leases and back-offs are lengths of time: the reactor's clock counts them, and nobody sets that one. What is
due at a time of day (``deliver_at``, the end of a token) has a timer too, which is right only as long as the two clocks
go alike. They do not while the machine is suspended, either.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

LOOK_S: Final = 0.25
"""How often the clocks are compared: what is due at a time of day is at most so late."""
STEP_S: Final = 0.25
"""A smaller difference is left to grow."""
STEP_LOGGED_S: Final = 2.0

log = Logger(namespace="relay.core.clock_watch")


class ClockWatch:
    """``tell`` is a list of functions that are called with the seconds by which the clock was set forward.

    Who computes with times of day asks ``now``: it shows the new time when they are told, not before. Who is given one
    asks ``look``, which tells them first.
    """

    def __init__(self, clock: IReactorTime, wall: Callable[[], float]) -> None:
        self.tell: list[Callable[[float], object]] = []
        self._clock = clock
        self._wall = wall
        self._ahead_s = self._told_s = wall() - clock.seconds()
        self._next: IDelayedCall | None = None

    def now(self) -> float:
        """Unix time in seconds."""
        return self._clock.seconds() + self._ahead_s

    def start(self) -> None:
        """Compare the clocks from now on."""
        self._next = self._clock.callLater(LOOK_S, self._again)

    def stop(self) -> None:
        """Compare them no more."""
        if self._next is not None:
            self._next.cancel()
            self._next = None

    def _again(self) -> None:
        self._next = self._clock.callLater(LOOK_S, self._again)
        self.look()

    def look(self) -> float:
        """Compare the clocks; Unix time in seconds."""
        self._ahead_s = self._wall() - self._clock.seconds()
        by_s = self._ahead_s - self._told_s
        if abs(by_s) >= STEP_S:
            self._told_s = self._ahead_s
            self._tell(by_s)
        return self.now()

    def _tell(self, by_s: float) -> None:
        if abs(by_s) >= STEP_LOGGED_S:
            way = "forward" if by_s > 0 else "back"
            log.warn("the machine's clock was set {way} by {by_s:.0f} s", way=way, by_s=abs(by_s))
        for function in self.tell:
            try:
                function(by_s)
            except Exception:  # noqa: BLE001 - logged: one that fails must not keep the others from theirs
                log.failure("after the clock was set")
