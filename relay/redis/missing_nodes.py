"""Decides whether a node that shared the Redis is missing.

Nodes have no fixed membership, and get a new number each time they start. A lost node therefore counts as replaced as
soon as there are as many nodes as there were while it was alive.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

REPORT_S: Final = 3600.0
"""How long a lost node is reported. After that, the smaller number of nodes is taken to be intended."""


class MissingNodes:
    """Counts the nodes that have gone silent without announcing a shutdown, and have not been replaced."""

    def __init__(self, seconds: Callable[[], float]) -> None:
        self._seconds = seconds
        self._expected_count = 0
        self._running_count = 0
        self._lost_s = -math.inf
        self._waiting_until_s = -math.inf

    def record_loss(self, previous_count: int) -> None:
        """Record that one of ``previous_count`` other nodes has gone silent."""
        self._expected_count = max(self._expected_count, previous_count)
        self._lost_s = self._seconds()

    def record_running(self, count: int) -> None:
        """Record how many other nodes are running now."""
        self._running_count = count
        if count >= self._expected_count or self._seconds() > self._lost_s + REPORT_S:
            self._expected_count = 0

    def wait_for_return(self, wait_s: float) -> None:
        """Report no node for ``wait_s``, because it is this one that has been paused or cut off."""
        self._waiting_until_s = self._seconds() + wait_s

    def count(self) -> int:
        """Return the number of missing nodes."""
        if self._seconds() < self._waiting_until_s:
            return 0
        return max(0, self._expected_count - self._running_count)
