"""A histogram of short durations, such as those of the write-ahead log's syncs."""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

BOUNDS_S: Final = (0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048)
"""The upper bounds of the buckets.

For a sync, the lowest suits a drive with a non-volatile cache, and the highest indicates a failing disk.
"""


class DurationHistogram:
    """Counts events by duration. One thread at a time writes it; any may read it, but may miss the latest event."""

    __slots__ = ("counts", "sum_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        """Non-cumulative counts per bucket. The last bucket counts durations above all bounds."""
        self.sum_s = 0.0

    def add(self, seconds: float) -> None:
        """Record the duration of one event."""
        self.counts[bisect_left(BOUNDS_S, seconds)] += 1
        self.sum_s += seconds

    def buckets(self) -> list[tuple[str, float]]:
        """Return (upper bound, cumulative count) pairs in the form that Prometheus expects."""
        total = 0
        buckets: list[tuple[str, float]] = []
        for bound, count in zip((*map(str, BOUNDS_S), "+Inf"), self.counts, strict=True):
            total += count
            buckets.append((bound, total))
        return buckets
