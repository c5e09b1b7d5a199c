"""How long ago something was stored, though somebody has set the machine's clock meanwhile.

What is stored has a time of day. A length of time (the age of a history, the window of an idempotency key) is measured
by what the clock has shown during that time: whatever has a time before all of it is certainly older. So nothing ends
early, and after one such length everything ends in time again::

    the clock shows   10:00 ─ 11:00 ─┐      ┌─ 12:00 tomorrow ─ 13:00 tomorrow
                                     └──────┘                         │
    two hours ago it showed  11:00 today ◀────────────────────────────┘   11:30 today is not older than that

Considered and not taken: to compute with the monotonic clock alone. What is stored outlives it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

STEP_MS: Final = 250
"""A smaller difference is the clock's being corrected little by little."""
KEYS_MS: Final = 86_400_000
"""For so long after the clock was set forward idempotency keys are kept that seem to have ended."""
STEPS_MAX: Final = 100
"""Remembered; what was before the oldest counts as if the clock had always gone so."""


class AgeClock:
    """``wall_ms`` gives Unix time, ``steady_ms`` a time that nobody sets; both in ms, from any thread."""

    def __init__(self, wall_ms: Callable[[], int], steady_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._steady_ms = steady_ms
        now = steady_ms()
        self._steps: tuple[tuple[int, int], ...] = ((now, wall_ms() - now),)
        """Since when, by the steady clock, the other one has been so much ahead of it."""

    def before_ms(self, length_ms: int) -> int:
        """The least that the clock has shown within that time: what has an earlier one is older."""
        now = self._steady_ms()
        wall = self._wall_ms()
        steps = self._steps
        if abs(wall - now - steps[-1][1]) >= STEP_MS:
            # Two threads may notice it at once: then it stands here twice, or once.
            steps = self._steps = (*steps[1 - STEPS_MAX :], (now, wall - now))
        # Fast path: nobody has ever set it.
        if len(steps) == 1:
            return wall - length_ms
        since, least = now - length_ms, wall
        for begin, ahead in reversed(steps):
            least = min(least, max(begin, since) + ahead)
            if begin <= since:
                return least
        return min(least, since + steps[0][1])

    def end_ms(self, length_ms: int) -> int:
        """The time to compare with the end of something that lasts so long."""
        return self.before_ms(length_ms) + length_ms
