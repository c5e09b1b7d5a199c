"""What is counted of single queues, for ``/metrics``: of as many as ``queue_limits.metrics_max``, the others together.

A queue keeps its line as long as the node runs, also when it is empty, so that a graph does not break off. Users'
inboxes and what webhooks keep have one line each together: nobody has a graph for each user.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from relay.core.hub import Hub

EVENTS: Final = ("put", "delivered", "acked", "returned", "dead", "expired")
"""Messages that came in, deliveries, those acknowledged, those without success, given up, out of time."""
OTHERS: Final = "(others)"
"""No name has a bracket at its beginning and end by chance."""


class Counts:
    """Of one queue, or of several together."""

    __slots__ = EVENTS

    def __init__(self) -> None:
        self.put = self.delivered = self.acked = self.returned = self.dead = self.expired = 0


class QueueCounts:
    """One per node. ``lines``: by realm and label."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self.lines: dict[tuple[str, str], Counts] = {}

    def label(self, realm: str, name: str) -> tuple[str, str]:
        """Where the queue of that stored name is counted; a further line is made while there may be one."""
        if name.startswith("$"):
            name = name.partition(".")[0]
        if (realm, name) not in self.lines and len(self.lines) >= self._hub.config.queue_limits.metrics_max:
            return "", OTHERS
        return realm, name

    def of(self, realm: str, name: str) -> Counts:
        """The counters of that queue."""
        label = self.label(realm, name)
        counts = self.lines.get(label)
        if counts is None:
            counts = self.lines[label] = Counts()
        return counts
