"""Samples a process's activity, and keeps the time series of ``node.figures``.

It keeps one sample per second for ten minutes and one per minute for a day, in about 1 MB.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple

from relay.util.process_limits import resident_bytes
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.sessions.admission import ConnectionAdmission

SECONDS: Final = 600
MINUTES: Final = 1440
MINUTE: Final = 60
MESSAGES: Final = (kinds.PUBLISH, kinds.EVENT, kinds.PUSH, kinds.PULL)
"""The kinds of frame that count as messages. The others are replies and control frames."""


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


def read_sample(admission: ConnectionAdmission) -> Sample:
    """Return the process's cumulative counters and current gauges."""
    hub = admission.hub
    metrics = hub.metrics
    # Only stalled connections have data queued for any length of time.
    waiting = sum(outbox.queued_bytes for outbox in hub.flusher.stalled)
    return Sample(
        received=sum(metrics.frames_in),
        sent=sum(metrics.frames_out),
        errors=sum(metrics.errors.values()),
        refused=sum(metrics.refused.values()),
        messages_in=sum(metrics.frames_in[kind] for kind in MESSAGES),
        messages_out=sum(metrics.frames_out[kind] for kind in MESSAGES),
        bytes_in=sum(metrics.bytes_in),
        bytes_out=sum(metrics.bytes_out),
        cpu_percent=round(time.process_time() * 100),
        sessions=len(hub.sessions),
        connections=len(admission.connections),
        waiting_bytes=waiting,
        lag_ms=metrics.lag_s * 1000,
        resident_bytes=resident_bytes(),
    )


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
