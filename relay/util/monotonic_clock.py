"""Time that goes on evenly, whatever is done to the machine's clock.

Twisted's reactors ask ``time.time`` when a delayed call is due: with the clock set back by an hour no timer fires for
an hour, with the clock set forward all fire at once. ``make_steady`` gives a reactor a monotonic clock instead.

What it shows is still seconds since 1970, as programs expect that write ``reactor.seconds()`` into a log: those of the
moment when it was made, counted on. When the machine's clock is set later, the two differ by that much.

============  ======================================================================================================
``steady``    stands still while the machine is suspended: who waits for somebody waits on when both are there again
``asleep``    how long that was, for who holds something that others take back meanwhile; ``awake_or_asleep``: both
============  ======================================================================================================
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from twisted.internet.base import ReactorBase
from twisted.python import runtime

_BOOTTIME: int | None = getattr(time, "CLOCK_BOOTTIME", None)  # Linux: monotonic time, and what was slept


def steady_clock(start: float) -> Callable[[], float]:
    """Return a clock that shows ``start`` now and goes on by monotonic time."""
    monotonic = time.monotonic
    ahead = start - monotonic()
    return lambda: monotonic() + ahead


def make_steady(reactor: Any) -> None:
    """Let ``reactor`` measure time by a steady clock, if it measures it by ``time.time``; calls that wait stay due."""
    if isinstance(reactor, ReactorBase) and reactor.seconds is runtime.seconds:
        reactor.seconds = steady_clock(reactor.seconds())


def awake_or_asleep() -> float:
    """Return seconds that go on while the machine is suspended, and that nobody sets."""
    return time.monotonic() + asleep()


def asleep() -> float:
    """Return for how many seconds the machine was suspended since it started; 0.0 where the system does not say."""
    return 0.0 if _BOOTTIME is None else time.clock_gettime(_BOOTTIME) - time.monotonic()
