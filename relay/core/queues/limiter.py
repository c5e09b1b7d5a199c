"""Limits a queue's running jobs and its starts per second, across all of its consumers.

In every topology, one leader hands out a queue's jobs, so the limits need no coordination. They apply only to new
deliveries. A lease that is restored, by a late renewal or by a claim after a leader change, is always accepted, because
its handler is running anyway.

The time of the last start is not stored. A new limiter assumes that a job has just started, so neither a leader change
nor a queue that is emptied and recreated can exceed the rate.

A queue saves up at most a tenth of a second of unused starts. If the nodes' configurations differ, the leader's
applies.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from relay.config.types import SECONDS_MAX
from relay.util.timer_wheel import TICK_S, TimerCall

if TYPE_CHECKING:
    from relay.core.queues.queue import Queue

CATCH_UP_S: Final = 2 * TICK_S
"""How much lost time is made up for. Timers fire late, so without this at most one job would start in each tick."""


class StartLimiter:
    """Decides when the next job of a queue may start. Only a queue whose rule has a limit has one of these."""

    __slots__ = ("_last_start_s", "_timer")

    def __init__(self, now_s: float) -> None:
        self._last_start_s = now_s
        """When the last start was due, which can be up to ``CATCH_UP_S`` before it happened."""
        self._timer: TimerCall | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether a job is waiting because of the rate."""
        return self._timer is not None

    def try_start(self, queue: Queue, running: int) -> bool:
        """Count the start of a job, or return False if it must wait. The queue runs again when that wait is over."""
        rule = queue.rule
        if 0 < rule.running_max <= running:
            return False  # The end of every lease runs the queue.
        if not rule.starts_per_s_max:
            return True

        now_s = queue.registry.clock.seconds()
        interval_s = min(1 / rule.starts_per_s_max, SECONDS_MAX)
        due_s = self._last_start_s + interval_s
        if due_s <= now_s:
            self._last_start_s = max(due_s, now_s - CATCH_UP_S)
            return True

        if self._timer is None:
            self._timer = queue.registry.wheel.call_later(due_s - now_s, partial(self._resume, queue))
        return False

    def cancel_timer(self) -> None:
        """Stop waiting for the next start."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _resume(self, queue: Queue) -> None:
        self._timer = None
        queue.run()
