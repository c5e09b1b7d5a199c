"""What the node did lately: a sample a second for ten minutes, one a minute for a day, in less than 1 MB.

So whoever opens the console sees the last ten minutes at once, and nothing has to be installed for it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

SECONDS: Final = 600
MINUTES: Final = 1440
MINUTE: Final = 60


class Sample(NamedTuple):
    """One moment. The first four count what happened since the one before, the others are as they were then."""

    received: float
    sent: float
    errors: float
    refused: float
    sessions: float
    connections: float
    waiting_bytes: float
    lag_ms: float


COUNTED: Final = 4
"""So many fields of a sample are differences."""


class TimeSeries:
    """``read`` gives what was counted since the start, and the state of now; ``take`` is called once a second."""

    def __init__(self, read: Callable[[], Sample]) -> None:
        self._read = read
        self._before: Sample | None = None
        self.seconds: deque[Sample] = deque(maxlen=SECONDS)
        self.minutes: deque[Sample] = deque(maxlen=MINUTES)
        self._taken = 0

    def take(self) -> None:
        """One more second."""
        now = self._read()
        before, self._before = self._before, now
        if before is None:
            return
        counted = [new - old for new, old in zip(now[:COUNTED], before[:COUNTED], strict=True)]
        self.seconds.append(Sample._make([*counted, *now[COUNTED:]]))
        self._taken += 1
        if self._taken % MINUTE == 0:
            self.minutes.append(_together(list(self.seconds)[-MINUTE:]))


def _together(samples: list[Sample]) -> Sample:
    """One for many: what was counted a second on average, and the highest of each state."""
    columns = list(zip(*samples, strict=True))
    counted = [sum(column) / len(samples) for column in columns[:COUNTED]]
    return Sample._make([*counted, *map(max, columns[COUNTED:])])
