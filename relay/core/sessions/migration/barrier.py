"""A barrier that keeps a session's messages in order across a migration.

    session leaves ─▶ its writes finish ─▶ ``BEHIND`` to every node ─▶ all reply ─▶ the new node may continue

Each node replies only after processing everything that it received from the session's old node. Messages from the new
node therefore cannot overtake the earlier ones, even over a faster link.

Before replying, a node also waits for its own outgoing migrations to finish. While a session migrates, both its old and
its new node buffer its messages, and each sending node inserts a marker to show where the new node's share begins.
Suppose that a publisher moved from a node that has sent its marker to a node that has not. The migrating session would
then receive that publisher's messages out of order.

A starting node likewise waits for the other nodes' incoming migrations (``meeting`` in ``relay.cluster.routing``),
because the old nodes may not have waited for its marker.
"""

from __future__ import annotations

from collections import deque
from itertools import count

from twisted.internet.defer import Deferred, succeed


class MigrationBarrier:
    """Tracks migrations in progress by ticket, so that callers can wait for those already started."""

    def __init__(self) -> None:
        self._tickets = count(1)
        self._open: dict[int, None] = {}
        self._waiting: deque[tuple[int, Deferred[int]]] = deque()

    def __len__(self) -> int:
        return len(self._open)

    def begin(self) -> int:
        """Register a migration and return its ticket."""
        ticket = next(self._tickets)
        self._open[ticket] = None
        return ticket

    def end(self, ticket: int) -> None:
        """Mark a migration as finished or failed. Repeated calls are harmless."""
        self._open.pop(ticket, None)
        waiting = self._waiting
        while waiting and waiting[0][0] < next(iter(self._open), waiting[0][0] + 1):
            waiting.popleft()[1].callback(1)

    def over(self) -> Deferred[int]:
        """Return a Deferred that fires with 1 once all migrations started so far have ended."""
        if not self._open:
            return succeed(1)
        waiting: Deferred[int] = Deferred()
        self._waiting.append((next(self._tickets), waiting))
        return waiting
