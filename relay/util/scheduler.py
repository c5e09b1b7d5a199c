"""Spreads bulk work over reactor iterations, so that the node keeps serving its sockets meanwhile.

Write the work as a generator that yields wherever it may be interrupted::

    def review(sessions):
        for session in sessions:
            if not session.ended:  # anything can happen during a ``yield``
                check(session)
            yield

    hub.scheduler.run(review(list(hub.sessions.values())))

This resembles Twisted's ``Cooperator``, with two differences. A job starts immediately, so a small one costs no delay.
Time is read from the given clock, so a job on a simulated clock is never interrupted, however slow the machine is.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from typing import Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

SLICE_S: Final = 0.01
"""The time that unfinished jobs share in each reactor iteration."""

log = Logger()

Job = Iterator[None]


class Scheduler:
    """Runs jobs in time slices. Unfinished jobs take turns, so they may finish in any order."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self.slice_s = SLICE_S
        self._jobs: deque[Job] = deque()
        self._next_slice: IDelayedCall | None = None

    def run(self, job: Job) -> None:
        """Start ``job`` now, and continue it in later iterations if it takes long. An exception ends it and is logged.

        If other jobs are waiting, only its first step runs now.
        """
        allowed_s = 0.0 if self._jobs else self.slice_s
        self._advance(job, self._clock.seconds() + allowed_s)

    def run_later(self, job: Job) -> None:
        """Start ``job`` in a later reactor iteration."""
        self._jobs.append(job)
        self._schedule_slice()

    def finish(self) -> None:
        """Run all unfinished jobs to their end, for shutdown."""
        while self._jobs:
            self._advance(self._jobs.popleft(), math.inf)
        if self._next_slice is not None:
            self._next_slice.cancel()
            self._next_slice = None

    def _schedule_slice(self) -> None:
        if self._jobs and self._next_slice is None:
            self._next_slice = self._clock.callLater(0, self._run_slice)

    def _run_slice(self) -> None:
        self._next_slice = None
        deadline = self._clock.seconds() + self.slice_s
        while self._jobs and self._clock.seconds() <= deadline:
            self._advance(self._jobs.popleft(), deadline)
        self._schedule_slice()

    def _advance(self, job: Job, deadline: float) -> None:
        """Run ``job`` until it ends, or put it at the back of the queue once ``deadline`` has passed."""
        seconds = self._clock.seconds
        try:
            for _ in job:
                if seconds() > deadline:
                    self.run_later(job)
                    return
        except Exception:  # noqa: BLE001 - logged; a bug in one job must not stop the others
            log.failure("a background job failed")
