"""Records what a node sheds or refuses when it is overloaded, so that operators can see it.

Each action is counted in ``relay_overload_total``. Recent actions are also reported as one problem of the kind
``overload``, which the console shows, and which the health service logs once when it starts and once when it ends.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import Enum
from typing import Final

from relay.interfaces.problems import Problem

REPORT_S: Final = 60.0
"""How long after its last occurrence an action is still reported as a problem."""


class OverloadAction(Enum):
    """Something that an overloaded node does. The name is the metric's label, and the value describes it."""

    DISCONNECTED = "slow clients are disconnected to free memory"
    SPILLED = "offline messages are moved from memory to disk"
    SPILL_FAILED = "offline messages exceed the memory budget, and cannot be moved to the data directory"
    RESUME_BUFFER_DROPPED = "resume buffers are dropped to free memory"


class OverloadMonitor:
    """Counts the actions that a node takes because it is overloaded."""

    def __init__(self, seconds: Callable[[], float]) -> None:
        self._seconds = seconds
        self._last_seen_s: dict[OverloadAction, float] = {}
        self.counts = dict.fromkeys(OverloadAction, 0)

    def record(self, action: OverloadAction, count: int = 1) -> None:
        """Record that the node has just taken ``action``, ``count`` times."""
        self.counts[action] += count
        self._last_seen_s[action] = self._seconds()

    def problems(self) -> Iterator[Problem]:
        """Yield one problem that lists the recent actions, if there are any.

        The node stays ready, because taking it out of the load balancer would overload the other nodes too.
        """
        since_s = self._seconds() - REPORT_S
        recent = [action.value for action, seen_s in self._last_seen_s.items() if seen_s > since_s]
        if recent:
            yield Problem("overload", f"the node is overloaded: {'; '.join(recent)}; reduce the load or add capacity")
