"""Aligns a process's periodic timers, so that they share their wake-ups.

Waking a resting process costs more than most periodic work does, because its caches are cold. The *beats* of an
interval are its multiples, counted from one origin for each clock. Timers whose intervals divide each other therefore
fire together. The origin is the time of first use, so that the nodes of a site do not all call their Redis at once.

The next beat is at most one interval away, so aligning a timer never delays its work. It does shorten one wait, so do
not align a timer that needs a minimum time between two calls.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary

if TYPE_CHECKING:  # The scheduler of garbage collections imports this module before Twisted is loaded.
    from twisted.internet.defer import Deferred
    from twisted.internet.interfaces import IReactorTime
    from twisted.internet.task import LoopingCall

ROUNDING_S: Final = 1e-5
"""A beat that is closer than this is the present one, which a rounding error has put in the future."""

_origins: Final[WeakKeyDictionary[IReactorTime, float]] = WeakKeyDictionary()


def delay_to_beat(clock: IReactorTime, interval_s: float) -> float:
    """Return the seconds until the next beat. The result is positive, and at most ``interval_s``."""
    now_s = clock.seconds()
    origin_s = _origins.setdefault(clock, now_s)
    delay_s = (origin_s - now_s) % interval_s
    return delay_s if delay_s > ROUNDING_S else interval_s


def start_aligned(loop: LoopingCall, interval_s: float) -> Deferred[LoopingCall]:
    """Like ``loop.start(interval_s, now=False)``, except that the calls after the first are made on the beats."""
    stopped = loop.start(interval_s, now=False)
    loop.starttime = _origins.setdefault(loop.clock, loop.clock.seconds())
    return stopped
