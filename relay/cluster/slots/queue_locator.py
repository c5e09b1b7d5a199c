"""Finds the node that leads a queue, which is the leader of its Raft group."""

from __future__ import annotations

from zope.interface import implementer

from relay.cluster.routing.exchange import MessageExchange
from relay.cluster.routing.queue_transport import QueueTransport
from relay.cluster.slots.manager import SlotManager
from relay.cluster.slots.queue_leadership import LedQueues
from relay.errors import RelayError
from relay.interfaces import IQueueRouting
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
