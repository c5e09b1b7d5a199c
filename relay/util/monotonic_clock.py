"""Monotonic clocks, which are unaffected by changes to the system clock.

Twisted's reactors schedule calls with ``time.time``. If the clock is set back an hour, no timer fires for an hour; if
the clock is set forward, all timers fire at once. ``make_steady`` gives a reactor a monotonic clock instead.

The monotonic clock starts at the current Unix time, because programs log ``reactor.seconds()`` as a timestamp. It does
not follow later changes to the system clock.

``steady_clock`` stops while the host is suspended, so that timeouts do not expire during a suspend.
``monotonic_with_suspend`` keeps counting during a suspend. Use that clock for leases, because other nodes may revoke a
lease while this host is suspended.
"""

from __future__ import annotations

import time
from collections.abc import Callable

_BOOTTIME: int | None = getattr(time, "CLOCK_BOOTTIME", None)  # Linux: monotonic time including suspends
_SUSPEND_S_MIN = 0.5


def steady_clock(start: float) -> Callable[[], float]:
    """Return a monotonic clock that currently reads ``start``."""
    monotonic = time.monotonic
    offset_s = start - monotonic()
    return lambda: monotonic() + offset_s


def make_steady(reactor: object) -> None:
    """Switch ``reactor`` from ``time.time`` to a monotonic clock. Pending calls keep their due times."""
    # Imported lazily: the asyncio client uses this module, and must not load Twisted.
    from twisted.internet.base import ReactorBase
    from twisted.python import runtime

    if isinstance(reactor, ReactorBase) and reactor.seconds is runtime.seconds:
        reactor.seconds = steady_clock(reactor.seconds())


def monotonic_with_suspend() -> float:
    """Return monotonic time in seconds, including time for which the host was suspended."""
    return time.monotonic() + suspended_s()


def suspended_s() -> float:
    """Return the seconds for which the host has been suspended since boot, or 0.0 if the system cannot tell."""
    return 0.0 if _BOOTTIME is None else time.clock_gettime(_BOOTTIME) - time.monotonic()


class SuspendCounter:
    """Measures how long the host has been suspended since this object was created."""

    def __init__(self) -> None:
        self._initial_s = self._latest_s = max(0.0, suspended_s())

    def total_s(self) -> float:
        """Return the seconds so far. The result stays exactly the same until the next suspend."""
        # ``suspended_s`` reads two clocks in turn, so it is too low by a varying amount. Ignore that noise.
        measured_s = suspended_s()
        if measured_s > self._latest_s + _SUSPEND_S_MIN:
            self._latest_s = measured_s
        return self._latest_s - self._initial_s
