"""Takes over and hands over queues when their leader node changes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from relay.core.queues.cluster.holders import Takeover
from relay.core.queues.window import CANCELLED_MARK
from relay.interfaces.records import ACKED, DEAD, END_LOG_PREFIX, RETRY, QueuePut, QueueSettlement, QueueState
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.queues.cluster.leader import QueueLeader
    from relay.core.queues.cluster.proxy import QueueProxy
    from relay.core.queues.queue import Queue
    from relay.core.queues.queues import Queues

CLAIMS_S: Final = 0.5
"""Seconds that a new leader waits before it starts delivering.

During this time, consumers send claims: reports of the messages that they already hold.
"""
STEP_S: Final = 0.1
"""The length of the steps in which ``CLAIMS_S`` is counted down.

If the process stalls, it cannot receive claims, so the stall must not use up the waiting time. However long a step
really takes, at most twice ``STEP_S`` is therefore deducted from the remaining time.
"""


class QueueFailover:
    """Applies leadership changes from ``relay.cluster.slots.queue_leadership`` to this node's queues."""

    def __init__(self, queues: Queues, clients: QueueProxy, host: QueueLeader) -> None:
        self._queues = queues
        self._host = host
        self.check_leaders = clients.schedule_check

    def take_over(self, states: Sequence[QueueState], term: int = 0) -> None:
        """Start leading the queues in ``states``, in a Raft ``term`` if any. Delivery starts after ``CLAIMS_S``."""
        registry = self._queues.registry
        last_numbers = {(state.realm, state.queue): state.last for state in states}
        taken = registry.take_over(states)
        for queue in taken:
            queue.is_awaiting_claims = True
            queue.term = term
            queue.takeover = Takeover(
                registry.clock.seconds(), registry.now_ms(), last_numbers[queue.realm, queue.name]
            )
        self._wait_for_claims(taken, CLAIMS_S)

    def _wait_for_claims(self, queues: Sequence[Queue], remaining_s: float) -> None:
        wheel = self._queues.registry.wheel
        began_s = wheel.clock.seconds()

        def waited() -> None:
            self._wait_for_claims(queues, remaining_s - min(wheel.clock.seconds() - began_s, 2 * STEP_S))

        if remaining_s > 0:
            wheel.call_later(min(remaining_s, STEP_S), waited)
        else:
            _start_delivering(queues)

    def hand_over(self, theirs: Callable[[str, str], bool]) -> None:
        """Stop leading the queues for which ``theirs(realm, name)`` is true, and notify their consumers."""
        registered = self._queues.registry.queues
        for queue in [queue for key, queue in registered.items() if theirs(*key)]:
            self._queues.registry.forget(queue)
            queue.unload()
            for consumer in self._queues.hosted.forget(queue):
                consumer.session.send(Message(kinds.UNCONSUME, consumer.name))
        self._queues.registry.job_ends.forget(theirs)
        self._queues.registry.tickets.forget(theirs)
        self._queues.registry.followers.notify_queues(theirs)
        self._host.handed_over()

    def on_late_put(self, put: QueuePut) -> None:
        """Add a message that the previous leader enqueued, but that was stored only after this node took over."""
        if put.queue.startswith(END_LOG_PREFIX):
            self._queues.registry.job_ends.on_late_record(put)
        else:
            self._queues.registry.get(put.realm, put.queue).stored(put)

    def on_late_purge(self, realm: str, queue: str) -> None:
        """Let followers see a purge of jobs or results that the previous leader submitted to the Raft log."""
        self._queues.registry.job_ends.recent.clear()
        self._queues.registry.followers.notify_queues(lambda *key: key == (realm, queue))

    def paused(self, realm: str, queue: str, paused: bool) -> None:
        """Pause or resume a queue because of a command that the previous leader submitted to the Raft log."""
        target = self._queues.registry.get(realm, queue)
        target.set_paused(paused)
        target.run()

    def on_late_settlement(self, settle: QueueSettlement) -> None:
        """Apply a settlement, such as an acknowledgement, that the previous leader submitted to the Raft log.

        Without this, the new leader would deliver the settled message again.
        """
        queue = self._queues.registry.find(settle.realm, settle.queue)
        if queue is None:
            return
        self._queues.registry.followers.notify(queue, settle.number)
        if settle.action == RETRY and settle.number in (queue.cancelled or ()):
            mark = QueueSettlement(
                queue.realm, queue.name, settle.number, RETRY, settle.deliveries, reason=CANCELLED_MARK
            )
            self._queues.registry.store.settle([mark], None)
        if settle.action not in (ACKED, DEAD):
            return
        queue.waiting = max(0, queue.waiting - 1)
        if settle.action == DEAD:
            queue.dead += 1

        window = queue.window
        entry = None if window is None else window.entries.get(settle.number)
        if queue.claims:
            queue.claims.pop(settle.number, None)
        if window is not None:
            window.drop_priority_index()  # The settlement does not tell which ordering key to unlink.
        if window is not None and entry is None and queue.is_reading:
            window.stale.add(settle.number)
        if window is None or entry is None:
            queue.run()
            return

        if entry.consumer is not None:
            entry.consumer.end_lease(entry)
        window.settle(entry)
        window.settled(entry, queue.is_reading)
        queue.run()


def _start_delivering(queues: Sequence[Queue]) -> None:
    """Start delivering, now that consumers have had time to send their claims."""
    for queue in queues:
        queue.is_awaiting_claims = False
        queue.run()
