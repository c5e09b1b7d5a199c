"""Lets a queue's leader deliver only while it has recent proof that it still leads.

A leader that was paused or cut off has been replaced before it notices. The store rejects its writes, but deliveries
come from memory, and could include jobs that the new leader has cancelled.

Every successful write of a queue proves that no other node had taken it over when the write was sent. A busy queue
therefore needs nothing else. A queue that has not been written for ``FRESH_S`` asks the store before it delivers.

Invariant:
    A former leader delivers nothing, and renews no lease, later than ``FRESH_S`` after the takeover. This needs only
    that the clock keeps running while the process is paused or its host is suspended.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from relay import errors

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.queues.queue import Queue
    from relay.interfaces import IQueueRouting

FRESH_S: Final = 3.0
"""How long a proof of leadership is valid. It counts from the request, because the reply may have been delayed."""
RETRY_S: Final = 0.1


class Freshness:
    """Checks and renews the proof of leadership for the queues of one node."""

    def __init__(self, hub: Hub, nodes: IQueueRouting, seconds: Callable[[], float]) -> None:
        self._seconds = seconds
        self._wheel = hub.wheel
        self._nodes = nodes
        self._confirming: set[Queue] = set()

    def check(self, queue: Queue) -> bool:
        """Return whether ``queue`` may deliver now. If not, it is run again once the store has answered."""
        # The clock is read for each delivery, because the process may have been paused since the previous one.
        if self._seconds() - queue.confirmed_at_s < FRESH_S:
            return True

        if queue not in self._confirming:
            self._confirming.add(queue)
            asked_at_s = self._seconds()
            confirming = self.confirm(queue.realm, queue.name)
            confirming.addCallbacks(partial(self._confirmed, queue, asked_at_s), partial(self._failed, queue))
        return self._seconds() - queue.confirmed_at_s < FRESH_S

    def leads(self, realm: str, name: str) -> bool:
        """Return whether this node believes that it leads a queue, and has loaded its counts."""
        return self._nodes.leads(realm, name)

    def confirm(self, realm: str, name: str) -> Deferred[None]:
        """Ask the store whether this node still leads a queue. Fails with ``RelayError`` unless it does."""
        return self._nodes.confirm_leadership(realm, name)

    def _confirmed(self, queue: Queue, asked_at_s: float, result: None) -> None:
        queue.confirmed_at_s = max(queue.confirmed_at_s, asked_at_s)
        self._resume(queue)

    def _failed(self, queue: Queue, failure: Failure) -> None:
        failure.trap(errors.RelayError)
        # If the node has been replaced, the queue is handed over meanwhile, and has nothing left to deliver.
        self._wheel.call_later(RETRY_S, partial(self._resume, queue))

    def _resume(self, queue: Queue) -> None:
        self._confirming.remove(queue)
        queue.run()
