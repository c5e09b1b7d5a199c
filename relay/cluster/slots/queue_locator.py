"""Which node of a cluster leads a queue: that which leads its group."""

from __future__ import annotations

from zope.interface import implementer

from relay.cluster.routing.exchange import MessageExchange
from relay.cluster.routing.queue_transport import QueueTransport
from relay.cluster.slots.manager import SlotManager
from relay.cluster.slots.queue_leadership import LedQueues
from relay.errors import RelayError
from relay.interfaces import IQueueRouting


@implementer(IQueueRouting)
class QueueLocator(QueueTransport):
    """One per node, whose number is ``node``."""

    def __init__(self, node: int, slots: SlotManager, exchange: MessageExchange) -> None:
        super().__init__(node, exchange)
        self.leading: LedQueues | None = None
        self._slots = slots

    def leader(self, realm: str, queue: str) -> int:
        """The node that leads a queue, as far as known."""
        try:
            return self._slots.of(realm, queue).group.leader
        except RelayError:
            return 0

    def leads(self, realm: str, queue: str) -> bool:
        """Whether this node runs it."""
        assert self.leading is not None
        try:
            return self._slots.of(realm, queue).number in self.leading.open
        except RelayError:
            return False
