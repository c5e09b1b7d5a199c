"""Keeps the messages that this node enqueues in order, even when the queue's leader changes.

An enqueue request is called a *put*. Puts are normally pipelined: each is sent without waiting for earlier responses.
After a leader change or a failed put, this could reorder messages, so the order is restored in three steps:

1. New puts wait until no put is in flight.
2. The oldest waiting put is sent alone.
3. When the leader has answered that put, the remaining puts are sent and pipelining resumes.

The sender learns of a failure only after a round trip, by which time later puts may have reached a leader that has
recovered. The leader therefore rejects a node's pipelined puts from the first failure until step 2.

A full queue does not break the pipeline, so a later put may be stored after an earlier one was rejected as ``Full``.
The sender then stops retrying the earlier put, and reports its failure.

Two jobs can still change places if the old leader rejects the first as ``full`` and stores the second, and both
responses are lost. The new leader does not know of the rejection, so the retry stores the first job after the second.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from relay.core.queues.cluster.requests import PendingRequest
    from relay.util.timer_wheel import TimerEntry, TimerWheel

BROKEN_S: Final = 30.0
"""How long a leader remembers a failed put. The sender has stopped retrying the put by then."""

Pipeline = tuple[int, str, str]
"""Identifies the puts from one node to one queue: the node, the realm and the queue's stored name."""


class PutOrder:
    """Decides when to send each pending put (enqueue request) for one queue.

    Args:
        send: Sends one put to the leader.
        pipelined_to: A node that is known to accept puts, or 0 if there is none. Puts to that node are pipelined.
    """

    __slots__ = ("_send", "_sending", "in_flight", "paused", "pipelined_to", "stored_serial", "waiting")

    def __init__(self, send: Callable[[PendingRequest], object], pipelined_to: int) -> None:
        self._send = send
        self._sending = False
        self.pipelined_to = pipelined_to
        self.paused = False
        """True during the pause after a failed put, when nothing is sent."""
        self.in_flight = 0
        self.stored_serial = 0
        """The highest ``PendingRequest.serial`` that a leader has reported as newly stored."""
        self.waiting: list[tuple[int, PendingRequest]] = []
        """A heap ordered by ``PendingRequest.serial``."""

    def wait(self, put: PendingRequest) -> None:
        """Add a new or failed put to ``waiting``."""
        heapq.heappush(self.waiting, (put.serial, put))

    def pop(self) -> PendingRequest:
        """Remove and return the oldest waiting put."""
        return heapq.heappop(self.waiting)[1]

    def proceed(self, leader: int) -> None:
        """Send as many waiting puts as ordering allows."""
        if self._sending:
            return  # re-entered because this node is the leader and responded synchronously
        self._sending = True
        try:
            while self.waiting and not self.paused:
                can_pipeline = leader != 0 and leader == self.pipelined_to
                if not can_pipeline:
                    if self.in_flight:
                        break
                    self.pipelined_to = 0  # The former leader may return while this put is still at its successor.

                put = self.pop()
                put.request = msgspec.structs.replace(put.request, pipelined=self.in_flight > 0)
                self.in_flight += 1
                self._send(put)
        finally:
            self._sending = False


class BrokenPipelines:
    """The leader's record of the pipelines in which a put has failed, and will be retried by its sender."""

    def __init__(self, wheel: TimerWheel) -> None:
        self._wheel = wheel
        self._expiries: dict[Pipeline, TimerEntry] = {}

    def add(self, pipeline: Pipeline) -> None:
        """Record a failed put."""
        if pipeline in self._expiries:
            self._expiries[pipeline].cancel()
        self._expiries[pipeline] = self._wheel.call_later(BROKEN_S, partial(self._expiries.pop, pipeline))

    def admit(self, pipeline: Pipeline, pipelined: bool) -> bool:
        """Return whether a put can be stored without overtaking a failed one.

        After a failure, the sender sends its oldest put alone, with ``pipelined`` false. Such a put cannot overtake
        another. It is admitted and clears the recorded failure, so that pipelined puts are admitted from then on.
        """
        if pipeline not in self._expiries:
            return True
        if not pipelined:
            self._expiries.pop(pipeline).cancel()
        return not pipelined
