"""In-memory time series of a node's activity, for the console's charts.

It keeps one sample per second for ten minutes and one per minute for a day, in about 1 MB. The console can
therefore show recent history as soon as it opens, without an external monitoring system.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

SECONDS: Final = 600
MINUTES: Final = 1440
MINUTE: Final = 60


class Sample(NamedTuple):
    """One data point.

    The first ``COUNTER_FIELDS`` fields count events since the previous sample, and the rest are gauges.
    """

    received: float
    sent: float
    errors: float
    refused: float
    messages_in: float
    messages_out: float
    bytes_in: float
    bytes_out: float
    cpu_percent: float
    sessions: float
    connections: float
    waiting_bytes: float
    lag_ms: float
    resident_bytes: float


COUNTER_FIELDS: Final = 9
"""The number of leading ``Sample`` fields that are counters."""


class TimeSeries:
    """Stores samples by second and by minute. ``read`` returns the cumulative counters and the current gauges."""

    def __init__(self, read: Callable[[], Sample]) -> None:
        self._read = read
        self._previous: Sample | None = None
        self.seconds: deque[Sample] = deque(maxlen=SECONDS)
        self.minutes: deque[Sample] = deque(maxlen=MINUTES)
        self._sample_count = 0

    def record(self) -> None:
        """Record a sample. Call this once per second."""
        current = self._read()
        previous = self._previous
        self._previous = current
        if previous is None:
            return

        increments = [new - old for new, old in zip(current[:COUNTER_FIELDS], previous[:COUNTER_FIELDS], strict=True)]
        self.seconds.append(Sample._make([*increments, *current[COUNTER_FIELDS:]]))
        self._sample_count += 1
        if self._sample_count % MINUTE == 0:
            self.minutes.append(_aggregate(list(self.seconds)[-MINUTE:]))


def _aggregate(samples: list[Sample]) -> Sample:
    """Combine samples into one, with the mean rate of each counter and the maximum of each gauge."""
    columns = list(zip(*samples, strict=True))
    means = [sum(column) / len(samples) for column in columns[:COUNTER_FIELDS]]
    return Sample._make([*means, *map(max, columns[COUNTER_FIELDS:])])
