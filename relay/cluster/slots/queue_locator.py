"""Finds the node that leads a queue, which is the leader of its Raft group."""

from __future__ import annotations

from collections.abc import Collection

from twisted.internet.defer import Deferred, fail
from zope.interface import implementer

from relay.cluster.slots.manager import SlotManager
from relay.cluster.slots.queue_leadership import LedQueues
from relay.errors import RelayError, Unavailable
from relay.interfaces import IQueueRouting
from relay.internode.exchange import MessageExchange
from relay.internode.queue_transport import QueueTransport
from relay.util.node_ids import NodeId


@implementer(IQueueRouting)
class QueueLocator(QueueTransport):
    """Adds leader lookup to ``QueueTransport``. ``node`` is this node's number."""

    def __init__(self, node: NodeId, slots: SlotManager, exchange: MessageExchange) -> None:
        super().__init__(node, exchange)
        self.led_queues: LedQueues | None = None
        self._slots = slots

    def leader(self, realm: str, queue: str) -> int:
        """Return the node that leads a queue, or 0 if it is unknown."""
        try:
            return self._slots.group_for(realm, queue).group.leader
        except RelayError:
            return 0

    def leads(self, realm: str, queue: str) -> bool:
        """Return whether this node is running the queue."""
        assert self.led_queues is not None
        try:
            return self._slots.group_for(realm, queue).number in self.led_queues.running_groups
        except RelayError:
            return False

    def confirm_leadership(self, realm: str, queue: str) -> Deferred[None]:
        """Have a majority of the queue's Raft group confirm that this node leads it."""
        try:
            group = self._slots.group_for(realm, queue).group
        except RelayError as error:
            return fail(error)
        term = group.term
        confirmed: Deferred[None] = Deferred()

        def index_read(result: None, error: RelayError | None) -> None:
            # A follower can read too, through its leader, so success alone proves nothing.
            if error is None and group.leading and group.term == term:
                confirmed.callback(None)
            else:
                confirmed.errback(Unavailable("this node may no longer lead the queue; try again"))

        group.read_index(index_read)
        return confirmed

    def members(self, realm: str, queue: str) -> Collection[NodeId]:
        """Return the members of the queue's Raft group."""
        try:
            status = self._slots.group_for(realm, queue).group.status()
        except RelayError:
            return ()
        return {*status.voters, *status.learners, *status.outgoing}
