"""Records what a node sheds or refuses when it is overloaded, so that operators can see it.

Each action is counted in ``relay_overload_total``. Recent actions are also reported as one problem of the kind
``overload``, which the console shows, and which the health service logs once when it starts and once when it ends.

Once input waits for more than 0.2 seconds, the clients that receive the most get fewer, larger writes. Once it waits
for more than half a second, which is the action ``delayed``, a silent client gets four times as long as usual before it
is disconnected.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import Enum
from typing import Final

from relay.interfaces.problems import Problem

INPUT_DELAY_S_MAX: Final = 0.5
"""A node whose input waits longer than this is overloaded."""
SATURATED_SHARE: Final = 0.75
"""An event loop that wants a processor for this share of the time is saturated. It also waits for other threads."""
REPORT_S: Final = 60.0
"""How long after its last occurrence an action is still reported as a problem."""


class OverloadAction(Enum):
    """Something that an overloaded node does. The name is the metric's label, and the value describes it."""

    DISCONNECTED = "slow clients are disconnected to free memory (limits.buffer_bytes_max)"
    SPILLED = "offline messages are moved from memory to disk"
    SPILL_FAILED = "offline messages exceed the memory budget, and cannot be moved to the data directory"
    RESUME_BUFFER_DROPPED = "resume buffers are dropped to free memory"
    DELAYED = "clients wait for their input to be read"
    POSTPONED = "returning clients are asked to try again later"


class OverloadMonitor:
    """Counts the actions that a node takes because it is overloaded."""

    def __init__(self, seconds: Callable[[], float]) -> None:
        self._seconds = seconds
        self._last_seen_s: dict[OverloadAction, float] = {}
        self.counts = dict.fromkeys(OverloadAction, 0)
        self.is_delaying_input = False
        self.busy_s = 0.0
        """The total time for which the node was behind or saturated. It does not count against resume windows."""

    def record(self, action: OverloadAction, count: int = 1) -> None:
        """Record that the node has just taken ``action``, ``count`` times."""
        self.counts[action] += count
        self._last_seen_s[action] = self._seconds()

    def record_input_delay(self, delay_s: float, period_s: float, runnable_s: float = 0.0) -> None:
        """Record how long the oldest input has been waiting.

        Args:
            period_s: The time since the previous call.
            runnable_s: How much of it the event loop spent running or waiting for a processor. Clients of a saturated
                host may be waiting where the node cannot see them, such as in a proxy.
        """
        self.is_delaying_input = delay_s > INPUT_DELAY_S_MAX
        if self.is_delaying_input:
            self.record(OverloadAction.DELAYED)
        if self.is_delaying_input or runnable_s > SATURATED_SHARE * period_s:
            self.busy_s += period_s

    def problems(self) -> Iterator[Problem]:
        """Yield one problem that lists the recent actions, if there are any.

        The node stays ready, because taking it out of the load balancer would overload the other nodes too.
        """
        since_s = self._seconds() - REPORT_S
        recent = [action.value for action, seen_s in self._last_seen_s.items() if seen_s > since_s]
        if recent:
            yield Problem("overload", f"the node is overloaded: {'; '.join(recent)}; reduce the load or add capacity")
