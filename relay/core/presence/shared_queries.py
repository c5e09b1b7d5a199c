"""Lets equal presence requests share one query to the other processes.

A member list is expensive to build and to read. If each of N members that join together asked for its own, every
process would do that N times. A request never takes the answer to a query that was sent before it, which may be out of
date. It waits for that query to end, and shares the next one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from relay.core.internode.outbound import count_unreachable

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.wire.internode import PresenceQuery

WAIT_S_MAX: Final = 0.5
"""How long a query holds back the next one. A silent node would otherwise make a request wait for two timeouts."""

Answers = Callable[[], Sequence[Any]]
"""Returns the answers of the other processes."""


class SharedQueries[Request]:
    """Sends queries for requests of one type.

    Args:
        on_answered: Called with a query, its requests, the answers, and the number of processes that gave none.
    """

    def __init__(self, hub: Hub, on_answered: Callable[[PresenceQuery, list[Request], Answers, int], None]) -> None:
        self._hub = hub
        self._on_answered = on_answered
        self._waiting: dict[PresenceQuery, list[Request]] = {}
        """For each query in flight, the requests that will share the next one."""

    def ask(self, query: PresenceQuery, request: Request) -> None:
        """Send ``query`` on behalf of ``request``, now or after the equal one that is in flight."""
        if query in self._waiting:
            self._waiting[query].append(request)
        else:
            self._send(query, [request])

    def _send(self, query: PresenceQuery, requests: list[Request]) -> None:
        remote_nodes = self._hub.remote_nodes
        if remote_nodes is None:
            self._on_answered(query, requests, tuple, 0)
            return

        next_requests = self._waiting[query] = []
        send_next = partial(self._send_next, query, next_requests)
        timer = self._hub.wheel.call_later(WAIT_S_MAX, send_next)
        # A node that is unreachable now is not asked, even if it returns before the others have answered.
        unasked = count_unreachable(self._hub)

        def answered(answers: Answers, unanswered: int) -> None:
            timer.cancel()
            try:
                self._on_answered(query, requests, answers, max(unanswered, unasked))
            finally:
                send_next()  # It may be answered at once, and its requests must not overtake these.

        remote_nodes.query_presence(query, answered)

    def _send_next(self, query: PresenceQuery, requests: list[Request]) -> None:
        if self._waiting.get(query) is not requests:
            return  # They have been sent after ``WAIT_S_MAX``.
        del self._waiting[query]
        if requests:
            self._send(query, requests)
