"""Measures the age of stored data safely when the system clock is changed.

Stored data carries wall-clock timestamps, because a monotonic clock does not survive a reboot. But the wall clock can
jump forwards or backwards (a *step*), and a forward step would make all data appear older than it is.

To find the data that is more than N seconds old, this module therefore looks for the lowest value that the wall clock
showed during the last N seconds. Anything with an earlier timestamp is certainly old enough. A step thus never makes
data expire early. It can delay expiry, but only until N seconds after the step.

For example, suppose that data expires after two hours, and that at 12:00 the clock jumps ahead by a whole day. One hour
later, the lowest value that the clock showed during the last two hours is 11:00 on the first day. Data with the
timestamp 11:30 on that day has therefore not expired yet.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

STEP_MS: Final = 250
"""The smallest change of the wall clock that counts as a jump (a step) rather than as a gradual correction."""
KEY_GRACE_MS: Final = 86_400_000
"""How long after a forward clock step to keep idempotency keys that appear to have expired."""
STEPS_MAX: Final = 100
"""Number of clock steps to remember.

Before the oldest remembered step, the wall clock is assumed to have run without any jumps.
"""


class _Step(NamedTuple):
    """A jump of the wall clock: its monotonic time, and the wall clock's offset from the monotonic clock after it."""

    steady_ms: int
    offset_ms: int


class AgeClock:
    """Computes expiry cutoffs that account for steps of the wall clock. It may be used from any thread.

    Args:
        wall_ms: Returns Unix time in milliseconds. While the time is unknown it returns 0, and nothing expires.
        steady_ms: Returns monotonic time in milliseconds.
    """

    def __init__(self, wall_ms: Callable[[], int], steady_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._steady_ms = steady_ms
        now = steady_ms()
        wall = wall_ms()
        self._steps: tuple[_Step, ...] = (_Step(now, wall - now),) if wall else ()

    def cutoff_ms(self, length_ms: int) -> int:
        """Return the lowest time that the wall clock showed during the last ``length_ms``.

        Data with an earlier timestamp is certain to be more than ``length_ms`` old.
        """
        now = self._steady_ms()
        wall = self._wall_ms()
        steps = self._steps
        if not wall:
            return -length_ms

        if not steps or abs(wall - now - steps[-1].offset_ms) >= STEP_MS:
            # Two threads may detect the same step. Recording it once or twice is equally harmless.
            steps = (*steps[1 - STEPS_MAX :], _Step(now, wall - now))
            self._steps = steps

        # Fast path: the clock has never been stepped.
        if len(steps) == 1:
            return wall - length_ms

        window_start = now - length_ms
        lowest = wall
        for step in reversed(steps):
            lowest = min(lowest, max(step.steady_ms, window_start) + step.offset_ms)
            if step.steady_ms <= window_start:
                return lowest

        # Data from before the first reading was stamped by an earlier process or by another node. If this process
        # started with a clock that was ahead and has since been corrected, that data has the corrected time.
        return min(lowest, window_start + steps[0].offset_ms, wall - length_ms)

    def safe_now_ms(self, length_ms: int) -> int:
        """Return the time to use as "now" when checking whether an item has expired.

        ``length_ms`` is the item's lifetime. Compare the result with the item's expiry time. The result is the wall
        clock's time, adjusted for any jumps within the last ``length_ms`` so that the item never expires early.
        """
        return self.cutoff_ms(length_ms) + length_ms
