"""This node's puts into one queue of the cluster reach it in the order in which they came, whoever leads.

    flowing: sent at once ── another leader, or one comes back unanswered ─▶ new ones wait, until none is under way
       ▲                                                                          │
       └────────── it is answered: the others follow ◀── the oldest is sent alone ◀╯
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from relay.core.queues.cluster.requests import PendingRequest


class PutOrder:
    """Of one queue, while it has unanswered puts. ``send(asked)`` sends one to the leader; ``flows_to``: a node that is
    known to take them, or 0."""

    __slots__ = ("_going_on", "_send", "flows_to", "resting", "under_way", "waiting")

    def __init__(self, send: Callable[[PendingRequest], object], flows_to: int) -> None:
        self._send = send
        self._going_on = False
        self.flows_to = flows_to
        self.resting = False
        """One has come back a moment ago: nothing is sent."""
        self.under_way = 0
        self.waiting: list[tuple[int, PendingRequest]] = []
        """A heap, by ``PendingRequest.serial``."""

    def wait(self, asked: PendingRequest) -> None:
        """A new one, or one that has come back."""
        heapq.heappush(self.waiting, (asked.serial, asked))

    def take(self) -> PendingRequest:
        """The oldest that waits."""
        return heapq.heappop(self.waiting)[1]

    def go_on(self, leader: int) -> None:
        """Send what may be sent."""
        if self._going_on:
            return  # this node leads, and has answered at once
        self._going_on = True
        try:
            while self.waiting and not self.resting and (not self.under_way or 0 != leader == self.flows_to):
                self.under_way += 1
                self._send(self.take())
        finally:
            self._going_on = False
