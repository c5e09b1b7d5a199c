"""The service that passes undelivered webhook events to another node at shutdown."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred
from twisted.internet.defer import TimeoutError as DeferredTimeout
from twisted.internet.task import deferLater
from twisted.logger import Logger

from relay.bridges.outbox.handover import PendingEvent, hand_over, take_over
from relay.errors import NotFound, RelayError, Unavailable
from relay.node.bridges.webhooks import WebhookService
from relay.node.service import NodeService, NodeServices
from relay.wire.internode import worker_of

if TYPE_CHECKING:
    from relay.bridges.webhooks import WebhookSender

log = Logger(namespace="relay.bridges.webhooks")

TAKE_OVER: Final = "webhooks.take_over"
DELIVERY_S: Final = 1.0
"""How long a stopping node continues to deliver its events itself."""
POLL_S: Final = 0.05
HANDOVER_S: Final = 5.0


class WebhookHandoverService(NodeService):
    """Hands over and accepts events. Runs if there are other nodes, unless the outboxes are in Redis."""

    def __init__(self, node: NodeServices) -> None:
        requests = node.collaborators().peer_requests
        assert requests is not None
        self._node = node
        self._requests = requests
        requests.register(TAKE_OVER, tuple[str, str, list[PendingEvent]], self._take_over)

    def hand_over(self) -> Deferred[None]:
        """Hand over the events that cannot be delivered promptly."""
        return Deferred.fromCoroutine(self._deliver_or_hand_over())

    def _senders(self) -> list[WebhookSender]:
        return list(self._node[WebhookService].webhooks or ())

    async def _deliver_or_hand_over(self) -> None:
        reactor = self._node.reactor
        deadline_s = reactor.seconds() + DELIVERY_S
        while reactor.seconds() < deadline_s and any(sender.counts.waiting for sender in self._senders()):
            await deferLater(reactor, POLL_S)

        handovers = [
            Deferred.fromCoroutine(self._hand_over(sender)) for sender in self._senders() if sender.counts.waiting
        ]
        for handover in handovers:
            await handover

    async def _hand_over(self, sender: WebhookSender) -> None:
        config = sender.config
        successors = sorted(node for node in self._requests.peers() if not worker_of(node))

        async def send(events: list[PendingEvent]) -> None:
            reason = "no other node is running"
            while successors:
                try:
                    await self._requests.call(successors[0], TAKE_OVER, (config.realm, config.name, events), None)
                    return
                except RelayError as error:
                    reason = str(error)
                    del successors[0]
            raise Unavailable(reason)

        sender.stop_sending()
        store = self._node.deployment.outbox_store(self._node)
        handover = Deferred.fromCoroutine(hand_over(sender.outbox, store, send))
        try:
            await handover.addTimeout(HANDOVER_S, self._node.reactor)
        except (RelayError, DeferredTimeout) as error:
            log.warn(
                "webhook {name}: undelivered events stay in this node's store ({error}); start it again to send them",
                name=config.name,
                error=str(error),
            )

    async def _take_over(self, request: tuple[str, str, list[PendingEvent]]) -> None:
        realm, name, events = request
        if self._node.is_draining:
            raise Unavailable("the other nodes are stopping too")
        for sender in self._senders():
            if (sender.config.realm, sender.config.name) == (realm, name):
                await take_over(sender.outbox, events)
                return
        raise NotFound("the other nodes do not have this webhook")
