"""What becomes of queues when another node of the cluster begins to lead them, or this one does."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from relay.interfaces.records import ACKED, DEAD, QueuePut, QueueSettlement, QueueState
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.queues.cluster.leader import QueueLeader
    from relay.core.queues.cluster.proxy import QueueProxy
    from relay.core.queues.queue import Queue
    from relay.core.queues.queues import Queues

CLAIMS_S: Final = 0.5
"""So long a new leader waits for what consumers hold, before it delivers anything of these queues."""
STEP_S: Final = 0.1
"""That time passes in steps: a stall of this node, in which it has heard nobody, counts as two at most."""


class QueueFailover:
    """One per node of a cluster: for ``relay.cluster.slots.queue_leadership``."""

    def __init__(self, queues: Queues, clients: QueueProxy, host: QueueLeader) -> None:
        self._queues = queues
        self._host = host
        self._clients = clients
        self.look = clients.look

    def take_over(self, states: Sequence[QueueState]) -> None:
        """They are this node's from now on."""
        taken = self._queues.desk.take_over(states)
        for queue in taken:
            queue.waits = True
        self._wait(taken, CLAIMS_S)

    def _wait(self, queues: Sequence[Queue], left_s: float) -> None:
        wheel = self._queues.desk.wheel
        began_s = wheel.clock.seconds()

        def waited() -> None:
            self._wait(queues, left_s - min(wheel.clock.seconds() - began_s, 2 * STEP_S))

        if left_s > 0:
            wheel.after(min(left_s, STEP_S), waited)
        else:
            _go_on(queues)

    def hand_over(self, theirs: Callable[[str, str], bool]) -> None:
        """They are not, any more: whoever consumes them hears so."""
        known = self._queues.desk.queues
        for queue in [queue for key, queue in known.items() if theirs(*key)]:
            del known[queue.realm, queue.name]
            _give_up(queue)
            for consumer in self._queues.hosted.forget(queue):
                consumer.session.send(Message(kinds.UNCONSUME, consumer.name))
        self._host.handed_over()

    def came(self, put: QueuePut) -> None:
        """A message that the leader before had on its way is stored."""
        self._queues.desk.get(put.realm, put.queue).stored(put)

    def paused(self, realm: str, queue: str, paused: bool) -> None:
        """The same of a pause, or its end."""
        found = self._queues.desk.get(realm, queue)
        found.paused = paused
        found.run()

    def gone(self, settle: QueueSettlement) -> None:
        """The same of a settlement: the message is not delivered again."""
        queue = self._queues.desk.find(settle.realm, settle.queue)
        if queue is None or settle.action not in (ACKED, DEAD):
            return
        queue.waiting = max(0, queue.waiting - 1)
        queue.dead += settle.action == DEAD
        window = queue.window
        entry = None if window is None else window.entries.get(settle.number)
        if queue.claims:
            queue.claims.pop(settle.number, None)
        if window is not None and entry is None and queue.reading:
            window.stale.add(settle.number)
        if window is None or entry is None:
            return
        if entry.consumer is not None:
            entry.consumer.lose(entry)
        window.settle(entry)
        window.settled(entry, queue.reading)
        queue.run()


def _go_on(queues: Sequence[Queue]) -> None:
    """Whoever holds something has said so."""
    for queue in queues:
        queue.waits = False
        queue.run()


def _give_up(queue: Queue) -> None:
    """Nothing of it is delivered, or taken back, here."""
    window, queue.window = queue.window, None
    queue.drop_alarm()
    if window is not None:
        for entry in (*window.entries.values(), *window.gone.values()):
            entry.cancel()
        window.memory.bytes -= window.total
