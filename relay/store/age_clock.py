"""Measures the age of stored data safely when the system clock is changed.

Stored data carries wall-clock timestamps, because a monotonic clock does not survive a reboot. To find the data that
is older than some duration, such as a history's maximum age, we take the lowest value that the wall clock showed during
that period. Anything with an earlier timestamp is certainly old enough. A clock change therefore never expires data
early. It can delay expiry, but only until that duration has passed::

    the clock shows   10:00 ─ 11:00 ─┐      ┌─ 12:00 tomorrow ─ 13:00 tomorrow
                                     └──────┘                         │
    two hours ago it showed  11:00 today ◀────────────────────────────┘   11:30 today has not expired
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

STEP_MS: Final = 250
"""Smaller differences are treated as gradual clock correction, not as a step."""
KEYS_MS: Final = 86_400_000
"""How long after a forward clock step to keep idempotency keys that appear to have expired."""
STEPS_MAX: Final = 100
"""Number of clock steps to remember. The oldest remembered offset is assumed for all earlier times."""


class AgeClock:
    """Computes expiry cutoffs that account for steps of the wall clock. It may be used from any thread.

    Args:
        wall_ms: Returns Unix time in milliseconds, or 0 while the time is not known. Nothing expires until it is.
        steady_ms: Returns monotonic time in milliseconds.
    """

    def __init__(self, wall_ms: Callable[[], int], steady_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._steady_ms = steady_ms
        now, wall = steady_ms(), wall_ms()
        self._steps: tuple[tuple[int, int], ...] = ((now, wall - now),) if wall else ()
        """One (monotonic start time, offset of the wall clock from the monotonic clock) pair per step."""

    def before_ms(self, length_ms: int) -> int:
        """Return the lowest time that the wall clock showed during the last ``length_ms``.

        Data with an earlier timestamp is certain to be more than ``length_ms`` old.
        """
        now = self._steady_ms()
        wall = self._wall_ms()
        steps = self._steps
        if not wall:
            return -length_ms
        if not steps or abs(wall - now - steps[-1][1]) >= STEP_MS:
            # Two threads may detect the same step. Recording it once or twice is equally harmless.
            steps = self._steps = (*steps[1 - STEPS_MAX :], (now, wall - now))
        # Fast path: the clock has never been stepped.
        if len(steps) == 1:
            return wall - length_ms
        since, least = now - length_ms, wall
        for begin, ahead in reversed(steps):
            least = min(least, max(begin, since) + ahead)
            if begin <= since:
                return least
        # Data from before the first reading was stamped by an earlier process or by another node. If this process
        # started with a clock that was ahead and has since been corrected, that data has the corrected time.
        return min(least, since + steps[0][1], wall - length_ms)

    def end_ms(self, length_ms: int) -> int:
        """Return the time to use as "now" when checking whether an item has expired.

        ``length_ms`` is the item's lifetime.
        """
        return self.before_ms(length_ms) + length_ms
