"""Keeps the messages that this node enqueues in order, even when the queue's leader changes.

An enqueue request is called a *put*. Puts are normally pipelined: each is sent without waiting for earlier responses.
After a leader change or a failed put, this could reorder messages, so the order is restored in three steps:

1. New puts wait until no put is in flight.
2. The oldest waiting put is sent alone.
3. When the leader has answered that put, the remaining puts are sent and pipelining resumes.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from relay.core.queues.cluster.requests import PendingRequest


class PutOrder:
    """Decides when to send each pending put (enqueue request) for one queue.

    Args:
        send: Sends one put to the leader.
        flows_to: A node that is known to accept puts, or 0 if there is none. Puts to that node are pipelined.
    """

    __slots__ = ("_send", "_sending", "flows_to", "in_flight", "resting", "waiting")

    def __init__(self, send: Callable[[PendingRequest], object], flows_to: int) -> None:
        self._send = send
        self._sending = False
        self.flows_to = flows_to
        self.resting = False
        """True during the pause after a failed put, when nothing is sent."""
        self.in_flight = 0
        self.waiting: list[tuple[int, PendingRequest]] = []
        """A heap ordered by ``PendingRequest.serial``."""

    def wait(self, asked: PendingRequest) -> None:
        """Add a new or failed put to ``waiting``."""
        heapq.heappush(self.waiting, (asked.serial, asked))

    def take(self) -> PendingRequest:
        """Remove and return the oldest waiting put."""
        return heapq.heappop(self.waiting)[1]

    def proceed(self, leader: int) -> None:
        """Send as many waiting puts as ordering allows."""
        if self._sending:
            return  # re-entered because this node is the leader and responded synchronously
        self._sending = True
        try:
            while self.waiting and not self.resting and (not self.in_flight or 0 != leader == self.flows_to):
                self.in_flight += 1
                self._send(self.take())
        finally:
            self._sending = False
