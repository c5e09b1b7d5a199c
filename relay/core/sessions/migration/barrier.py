"""A barrier that keeps a session's messages in order across a migration.

    session leaves ─▶ its writes finish ─▶ a request to every node ─▶ all reply ─▶ the new node may continue

After a migration, a message that the session sends from its new node could overtake one that it sent from its old node.
To prevent this, the old node sends ``AWAIT_DEPARTURES`` to every node, and the session waits for the replies. Each node
replies only after processing everything that it received earlier from the old node.

Before replying, a node also waits for its own outgoing migrations to finish. This protects a *subscriber* that is
migrating at the same time as a *publisher*. While the subscriber migrates, each sending node inserts a marker into its
stream. The subscriber's old node buffers the messages before the marker, and its new node buffers the rest.

Suppose that the publisher moved from node A, which has sent its marker, to node B, which has not. The publisher's
earlier messages, sent from A, would be buffered by the subscriber's new node. Its later messages, sent from B, would be
buffered by the subscriber's old node. The old node's buffer is delivered first, so the order would be reversed.

For a similar reason, a node that is starting waits for the other nodes' incoming migrations to finish (``startup`` in
``relay.internode``). The old nodes of those migrations may not have waited for the starting node's marker.
"""

from __future__ import annotations

from collections import deque
from itertools import count
from typing import Final

from twisted.internet.defer import Deferred, succeed

AWAIT_DEPARTURES: Final = "migration.await_departures"
"""A request that is answered once the receiver's outgoing migrations so far have finished."""
AWAIT_ARRIVALS: Final = "migration.await_arrivals"
"""A request that is answered once the receiver's incoming migrations so far have finished."""


class MigrationBarrier:
    """Tracks the migrations in progress, so that callers can wait for those that have already started."""

    def __init__(self) -> None:
        self._tickets = count(1)
        self._open: dict[int, None] = {}
        self._waiting: deque[tuple[int, Deferred[None]]] = deque()

    def __len__(self) -> int:
        return len(self._open)

    def begin(self) -> int:
        """Register a migration, and return a ticket number to pass to ``end``."""
        ticket = next(self._tickets)
        self._open[ticket] = None
        return ticket

    def end(self, ticket: int) -> None:
        """Mark a migration as finished or failed. Repeated calls are harmless."""
        self._open.pop(ticket, None)
        while self._waiting:
            waiter_ticket, deferred = self._waiting[0]
            oldest_open = next(iter(self._open), None)
            if oldest_open is not None and oldest_open < waiter_ticket:
                break
            self._waiting.popleft()
            deferred.callback(None)

    def when_finished(self) -> Deferred[None]:
        """Return a Deferred that fires once all migrations started so far have ended."""
        if not self._open:
            return succeed(None)
        waiting: Deferred[None] = Deferred()
        self._waiting.append((next(self._tickets), waiting))
        return waiting
