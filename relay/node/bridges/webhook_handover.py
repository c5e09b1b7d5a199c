"""The service that passes the undelivered events of webhooks and broker sinks to another node at shutdown."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.defer import TimeoutError as DeferredTimeout
from twisted.logger import Logger

from relay.bridges.outbox.handover import PendingEvent, hand_over, take_over
from relay.bridges.outbox.outbox import DurableOutbox
from relay.core.metrics import DeliveryCounts
from relay.errors import NotFound, RelayError, Unavailable
from relay.node.bridges.webhooks import WebhookService
from relay.node.service import NodeService, NodeServices, wait_until
from relay.wire.internode import worker_of

log = Logger()

TAKE_OVER: Final = {"webhook": "webhooks.take_over", "sink": "sinks.take_over"}
"""The request for each kind of sender. A webhook and a sink may have the same name."""
DELIVERY_S: Final = 1.0
"""How long a stopping node continues to deliver its events itself."""
POLL_S: Final = 0.05
HANDOVER_S: Final = 5.0


@attrs.frozen
class _Sender:
    """A webhook or a sink, with the outbox from which it sends. ``kind`` is a key of ``TAKE_OVER``."""

    kind: str
    outbox: DurableOutbox
    counts: DeliveryCounts
    stop_sending: Callable[[], Deferred[None] | None]


class WebhookHandoverService(NodeService):
    """Hands over and accepts events. Runs if there are other nodes, unless the outboxes are in Redis."""

    def __init__(self, node: NodeServices) -> None:
        requests = node.collaborators().peer_requests
        assert requests is not None
        self._node = node
        self._requests = requests
        for kind, request in TAKE_OVER.items():
            requests.register(request, tuple[str, str, list[PendingEvent]], partial(self._take_over, kind))

    def hand_over(self) -> Deferred[None]:
        """Hand over the events that cannot be delivered promptly."""
        return Deferred.fromCoroutine(self._deliver_or_hand_over())

    def _senders(self) -> Iterator[_Sender]:
        for webhook in self._node[WebhookService].webhooks or ():
            yield _Sender("webhook", webhook.outbox, webhook.counts, webhook.stop_sending)
        if self._node.config.bridges:
            from relay.node.bridges.brokers import BridgeService  # Optional services are imported only if configured.

            for sink, outbox in self._node[BridgeService].sinks_with_outboxes():
                yield _Sender("sink", outbox, sink.counts, sink.stopService)

    async def _deliver_or_hand_over(self) -> None:
        reactor = self._node.reactor
        await wait_until(reactor, lambda: not any(each.counts.waiting for each in self._senders()), DELIVERY_S, POLL_S)

        handovers = [
            Deferred.fromCoroutine(self._hand_over(sender)) for sender in self._senders() if sender.counts.waiting
        ]
        for handover in handovers:
            await handover

    async def _hand_over(self, sender: _Sender) -> None:
        config = sender.outbox.config
        request = TAKE_OVER[sender.kind]
        successors = sorted(node for node in self._requests.peers() if not worker_of(node))

        async def send(events: list[PendingEvent]) -> None:
            reason = "no other node is running"
            while successors:
                try:
                    await self._requests.call(successors[0], request, (config.realm, config.name, events), None)
                    return
                except RelayError as error:
                    reason = str(error)
                    del successors[0]
            raise Unavailable(reason)

        async def stop_and_hand_over() -> None:
            stopping = sender.stop_sending()
            if stopping is not None:
                await stopping
            await hand_over(sender.outbox, self._node.deployment.outbox_store(self._node), send)

        handover = Deferred.fromCoroutine(stop_and_hand_over())
        try:
            await handover.addTimeout(HANDOVER_S, self._node.reactor)
        except (RelayError, DeferredTimeout) as error:
            log.warn(
                "{kind} {name}: undelivered events stay in this node's store ({error}); start it again to send them",
                kind=sender.kind,
                name=config.name,
                error=str(error),
            )

    async def _take_over(self, kind: str, request: tuple[str, str, list[PendingEvent]]) -> None:
        realm, name, events = request
        if self._node.is_draining:
            raise Unavailable("the other nodes are stopping too")
        for sender in self._senders():
            if (sender.kind, sender.outbox.config.realm, sender.outbox.config.name) == (kind, realm, name):
                await take_over(sender.outbox, events)
                return
        raise NotFound(f"the other nodes do not have this {kind}")
