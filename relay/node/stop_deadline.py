"""The one clock of a stopping node. ``relay.node.stop_sequence`` describes the steps.

With ``timing.stop_max_s``, each step must end by a fixed time. The last third of the deadline, but at most
``RESERVE_S_MAX``, is a *reserve* that running work cannot use up, so that ``stop`` hooks and the stores get their turn.

Without that setting, the node cannot know when it will be killed, so it assumes Docker's ten seconds. A wait that has a
timeout of its own keeps it. Any other wait only uses the first ``GRACE_S`` seconds, and the time for which the node is
draining anyway.

A short deadline also shortens ``timing.unready_s`` and ``timing.drain_s``. Matches leave up to five seconds of the time
for running work to the rooms' ``closed`` methods.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from enum import IntEnum
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

log = Logger()


GRACE_S: Final = 6.0
RESERVE_S_MAX: Final = 10.0
HURRY_S: Final = 2.0
"""The time that is left after a second signal. All of it is reserve."""
ANNOUNCE_AFTER_S: Final = 0.5
"""A wait is logged once it has lasted this long."""
POLL_S: Final = 0.02


class StopStep(IntEnum):
    """The steps of a stop that have a time limit, in order."""

    WORK = 0
    SESSION_HOOKS = 1
    CLEAN_UP = 2
    STOP_HOOKS = 3
    SERVICES = 4
    EXIT = 5


RESERVE_LEFT: Final = {
    StopStep.WORK: 1.0,
    StopStep.SESSION_HOOKS: 0.9,
    StopStep.CLEAN_UP: 0.8,
    StopStep.STOP_HOOKS: 0.2,
    StopStep.SERVICES: 0.1,
    StopStep.EXIT: 0.0,
}
"""The share of the reserve that each step must leave to the later ones."""


def work_time_s(stop_max_s: float | None) -> float:
    """Return the part of ``timing.stop_max_s`` that running work may use, which is infinite without that setting."""
    return math.inf if stop_max_s is None else stop_max_s - min(stop_max_s / 3, RESERVE_S_MAX)


class StopDeadline:
    """Limits the waits of a stopping node, and logs them.

    Only the waits need the reactor's thread. The watchdog uses the rest while the reactor is blocked.

    Args:
        stop_max_s: Returns the current value of ``timing.stop_max_s``.

    Attributes:
        step: The step that the node has reached.
        is_draining: Whether the services are draining, during which other waits cost no time.
        is_hurried: Whether a second signal has cut the stop short.
    """

    def __init__(self, clock: IReactorTime, stop_max_s: Callable[[], float | None]) -> None:
        self._clock = clock
        self._stop_max_s = stop_max_s
        self._started_s: float | None = None
        self._limits_s = dict.fromkeys(StopStep, math.inf)
        self.step = StopStep.WORK
        self.is_draining = False
        self.is_hurried = False

    def start(self) -> None:
        """Start the clock, unless it is running."""
        if self._started_s is not None:
            return
        self._started_s = self._clock.seconds()
        stop_max_s = self._stop_max_s()
        if stop_max_s is not None:
            self._end_within(stop_max_s, stop_max_s - work_time_s(stop_max_s))

    def hurry(self) -> None:
        """Wait for no more work, and leave ``HURRY_S`` for the other steps."""
        self.start()
        self.is_hurried = True
        self._end_within(HURRY_S, HURRY_S)

    def _end_within(self, total_s: float, reserve_s: float) -> None:
        end_s = self._clock.seconds() + total_s
        for step, share in RESERVE_LEFT.items():
            self._limits_s[step] = min(self._limits_s[step], end_s - share * reserve_s)

    def advance(self, step: StopStep) -> None:
        """Go on to ``step``, unless the node is past it."""
        self.step = max(self.step, step)

    @property
    def has_started(self) -> bool:
        """Whether the node has begun to stop."""
        return self._started_s is not None

    @property
    def is_set(self) -> bool:
        """Whether the running stop has a deadline."""
        return self._limits_s[StopStep.EXIT] < math.inf

    @property
    def elapsed_s(self) -> float:
        """The time since the stop began."""
        return 0.0 if self._started_s is None else self._clock.seconds() - self._started_s

    def remaining_s(self, step: StopStep | None = None) -> float:
        """Return the time until ``step``, by default the current one, must end. It may be negative or infinite."""
        return self._limits_s[self.step if step is None else step] - self._clock.seconds()

    def has_time(self) -> bool:
        """Return whether a wait that has no timeout of its own may go on."""
        return self.remaining_s() > 0 and (self._is_configured() or self.is_draining or self.elapsed_s < GRACE_S)

    def _is_configured(self) -> bool:
        return self._stop_max_s() is not None

    async def wait_while(
        self, subject: str, is_busy: Callable[[], bool], timeout_s: float | None = None, step: StopStep | None = None
    ) -> bool:
        """Wait until ``is_busy`` returns False. Return False if time has run out first.

        Args:
            subject: Completes "waiting for" in the log. With "", nothing is logged.
            timeout_s: The wait's own limit, which may be infinite. With None, it lasts for as long as ``has_time``.
            step: The step whose end also ends the wait. The default is the current one.
        """
        return await self._wait(subject, is_busy, timeout_s, step, _Sleeper(self._clock))

    async def wait_for(
        self, subject: str, work: Deferred[Any], timeout_s: float | None = None, step: StopStep | None = None
    ) -> bool:
        """Wait like ``wait_while`` until ``work`` has a result. It keeps that result, and is never cancelled."""
        sleeper = _Sleeper(self._clock)
        has_ended = False

        def end[T](result: T) -> T:
            nonlocal has_ended
            has_ended = True
            sleeper.wake_soon()
            return result

        work.addBoth(end)
        return await self._wait(subject, lambda: not has_ended, timeout_s, step, sleeper)

    async def _wait(
        self,
        subject: str,
        is_busy: Callable[[], bool],
        timeout_s: float | None,
        step: StopStep | None,
        sleeper: _Sleeper,
    ) -> bool:
        step = self.step if step is None else step
        started_s = self._clock.seconds()
        is_announced = False
        while is_busy():
            waited_s = self._clock.seconds() - started_s
            own_remaining_s = math.inf if timeout_s is None else timeout_s - waited_s
            remaining_s = min(own_remaining_s, self.remaining_s(step))
            if remaining_s <= 0 or (timeout_s is None and not self.has_time()):
                self._log_giving_up(subject, is_own_limit=own_remaining_s <= 0)
                return False

            if subject and not is_announced and waited_s >= ANNOUNCE_AFTER_S:
                is_announced = True
                if timeout_s is None and not self._is_configured():
                    remaining_s = min(remaining_s, GRACE_S - self.elapsed_s)
                limit = f" for up to {math.ceil(remaining_s)} s" if 0 < remaining_s < math.inf else ""
                log.info("waiting{limit} for {subject}", limit=limit, subject=subject)
            await sleeper.sleep()
        return True

    def _log_giving_up(self, subject: str, is_own_limit: bool) -> None:
        if not subject:
            return
        advice = "" if is_own_limit or self.is_hurried else "; timing.stop_max_s can give a stop more time"
        log.warn(
            "no longer waiting for {subject}, {elapsed_s:.1f} s after the stop began{advice}",
            subject=subject,
            elapsed_s=self.elapsed_s,
            advice=advice,
        )


class _Sleeper:
    """Sleeps between the checks of one wait."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._timer: Any = None

    def sleep(self) -> Deferred[None]:
        slept: Deferred[None] = Deferred()
        self._timer = self._clock.callLater(POLL_S, slept.callback, None)
        return slept

    def wake_soon(self) -> None:
        if self._timer is not None and self._timer.active():
            self._timer.reset(0)
