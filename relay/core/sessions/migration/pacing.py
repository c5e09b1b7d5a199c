"""Keeps a storm of migrations efficient: only as many start as can finish.

While at least half as many clients wait as may migrate at once, the default reactor starts only 50 TLS handshakes a
second. That slows down every kind of TLS client, but wastes no handshake on one that gives up meanwhile.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

TARGET_S: Final = 1.0
"""How long a migration may take under load. Those that take much longer miss their deadlines and start again."""
CONCURRENT_MIN: Final = 128
SMOOTHING: Final = 0.05
"""The weight of one migration in the average duration."""


class MigrationLimit:
    """Adapts the number of concurrent incoming migrations to how long they take, like a congestion window."""

    def __init__(self, configured_max: Callable[[], int]) -> None:
        self._configured_max = configured_max
        self._window = CONCURRENT_MIN
        self._average_s = 0.0

    @property
    def concurrent_max(self) -> int:
        """The number of migrations that may be in progress."""
        return min(self._window, self._configured_max())

    def record(self, duration_s: float, is_saturated: bool) -> None:
        """Record a migration that has ended. ``is_saturated`` is true if others are waiting to start."""
        self._average_s += SMOOTHING * (duration_s - self._average_s)
        if duration_s > TARGET_S or not is_saturated:
            self._window = max(CONCURRENT_MIN, self._window - 1)
        elif duration_s < TARGET_S / 2 and self._window < self._configured_max():
            self._window += 1

    def expected_wait_s(self, waiting: int) -> float:
        """Estimate when a migration would start if ``waiting`` others are ahead of it."""
        return waiting * self._average_s / self.concurrent_max


class MigrationBacklog:
    """Counts the clients that are waiting for their sessions, by the node that has them.

    Only a node that is handing sessions over counts. Waiting for a frozen one takes no work, so fewer handshakes would
    not help those clients, and would delay all others.
    """

    def __init__(self, seconds: Callable[[], float]) -> None:
        self._seconds = seconds
        self._counts: Counter[int] = Counter()
        self._progress_times: dict[int, float] = {}

    def add(self, node_mask: int) -> None:
        """Record that a client has begun to wait for a node."""
        self._counts[node_mask] += 1
        self._progress_times.setdefault(node_mask, self._seconds())

    def remove(self, node_mask: int, has_arrived: bool) -> None:
        """Record that a client's wait has ended, with or without its session."""
        self._counts[node_mask] -= 1
        if not self._counts[node_mask]:
            del self._counts[node_mask]
            del self._progress_times[node_mask]
        elif has_arrived:
            self._progress_times[node_mask] = self._seconds()

    def count_progressing(self) -> int:
        """Return the number of clients that are waiting for nodes that have not stalled."""
        since = self._seconds() - TARGET_S
        return sum(count for node_mask, count in self._counts.items() if self._progress_times[node_mask] > since)
