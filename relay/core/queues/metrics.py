"""Per-queue counters for ``/metrics``.

Up to ``queue_limits.metrics_max`` queues have their own time series, and the remaining queues share a single series. A
series lasts as long as the node runs, even if its queue is empty, so that graphs have no gaps. All user inboxes share
one series, as do all webhook queues.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from relay.core.hub import Hub

EVENTS: Final = ("put", "delivered", "acked", "returned", "dead", "expired")
"""The counted events: enqueued, delivered, acknowledged, returned for retry, dead-lettered and expired."""
OTHERS: Final = "(others)"
"""The label for queues beyond the limit. The parentheses make a clash with a real name unlikely."""


class Counts:
    """The event counters of one queue, or of several that share a label."""

    __slots__ = EVENTS

    def __init__(self) -> None:
        self.put = self.delivered = self.acked = self.returned = self.dead = self.expired = 0


class QueueCounts:
    """A node's queue counters. ``series`` maps (realm, label) to ``Counts``."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self.series: dict[tuple[str, str], Counts] = {}

    def label(self, realm: str, name: str) -> tuple[str, str]:
        """Return the (realm, label) under which to count the queue with this stored name."""
        if name.startswith("$"):
            name = name.partition(".")[0]
        if (realm, name) not in self.series and len(self.series) >= self._hub.config.queue_limits.metrics_max:
            return "", OTHERS
        return realm, name

    def of(self, realm: str, name: str) -> Counts:
        """Return a queue's counters, creating them if needed."""
        label = self.label(realm, name)
        counts = self.series.get(label)
        if counts is None:
            counts = self.series[label] = Counts()
        return counts
