"""What a session said at its old node arrives everywhere before what it says at the new one.

    it has left ─▶ what it stored is stored ─▶ ``behind`` to every node ─▶ all have answered ─▶ its new node may go on

A node answers behind all that it got from the old node, so no message of the new one overtakes those on a faster link.
And it answers only when the sessions have left it that were about to: these collect in two places, and a publisher that
went from a node that has marked the moment to one that has not would be heard in the wrong order.

A node that starts asks the others in the same way for the sessions that are about to arrive there (``meeting`` of
``relay.cluster.routing``): their old nodes may not have waited for its mark.
"""

from __future__ import annotations

from collections import deque
from itertools import count

from twisted.internet.defer import Deferred, succeed


class MigrationBarrier:
    """The sessions that are about to leave this node, or to arrive, by tickets."""

    def __init__(self) -> None:
        self._tickets = count(1)
        self._open: dict[int, None] = {}
        self._waiting: deque[tuple[int, Deferred[int]]] = deque()

    def __len__(self) -> int:
        return len(self._open)

    def begin(self) -> int:
        """One more; its ticket."""
        ticket = next(self._tickets)
        self._open[ticket] = None
        return ticket

    def end(self, ticket: int) -> None:
        """It has, or will not; may be said again."""
        self._open.pop(ticket, None)
        waiting = self._waiting
        while waiting and waiting[0][0] < next(iter(self._open), waiting[0][0] + 1):
            waiting.popleft()[1].callback(1)

    def over(self) -> Deferred[int]:
        """Fires with 1 when those have ended that have begun until now."""
        if not self._open:
            return succeed(1)
        waiting: Deferred[int] = Deferred()
        self._waiting.append((next(self._tickets), waiting))
        return waiting
