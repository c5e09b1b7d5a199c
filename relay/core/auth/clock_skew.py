"""Decides which time counts for tokens if a node's system clock and Redis's clock disagree.

``Hub.unix_time`` is Redis's time, but the times in a token come from its issuer. A node cannot tell which of its two
clocks is the wrong one. It accepts a token that is valid by Redis's clock, or by a system clock that is within
``redis.clock_tolerance_s`` of it. That is at most ``TOLERATED_S``. It revokes a user's tokens up to the later clock
whatever the setting is, because a revocation would otherwise spare the newest tokens while Redis's clock is behind.

No node therefore accepts a token once Redis's clock is ``TOLERATED_S`` past its expiry, and every node keeps a
revocation for that much longer. This holds whatever the other nodes' clocks and settings are, so they need
not be compared.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

TOLERATED_S: Final = 900.0
NEGLIGIBLE_S: Final = 1.0
"""A smaller difference may only be the delay of Redis's reply."""


class ClockSkew:
    """Tells how far the system clock is from ``Hub.unix_time``.

    Args:
        measure: Returns the seconds by which the system clock is ahead of Redis's, or None if the node does not use
            Redis's clock. All the results are then 0.
        tolerance_s: The largest difference at which a token may be valid by the system clock alone.
    """

    def __init__(self, measure: Callable[[], float | None] = lambda: None, tolerance_s: float = 0.0) -> None:
        self._tolerance_s = tolerance_s
        self._measure = measure

    def behind_s(self) -> float:
        """Return how much earlier than ``Hub.unix_time`` an issuer's time may be."""
        return max(0.0, -self._skew_within(self._tolerance_s))

    def ahead_s(self) -> float:
        """Return how much later than ``Hub.unix_time`` the tokens that a revocation covers may be dated."""
        return max(0.0, self._skew_within(TOLERATED_S))

    def spread_s(self) -> float:
        """Return the time between the earliest and the latest clock by which a token may be valid."""
        return abs(self._skew_within(self._tolerance_s))

    def retention_s(self) -> float:
        """Return how long a revocation must be kept after ``Hub.unix_time`` has passed its end."""
        skew_s = self._measure()
        if skew_s is None:
            return 0.0
        # If Redis's clock is far ahead, the revoked tokens become valid again when somebody corrects it.
        return max(TOLERATED_S, -skew_s)

    def _skew_within(self, limit_s: float) -> float:
        skew_s = self._measure() or 0.0
        return skew_s if NEGLIGIBLE_S < abs(skew_s) <= limit_s else 0.0


NO_SKEW: Final = ClockSkew()
