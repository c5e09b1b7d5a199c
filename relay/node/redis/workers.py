"""The services that link the workers of a node with ``store.kind: redis``."""

from __future__ import annotations

from relay.internode.peers import MessageOptions
from relay.node.redis.messaging import RedisLookupService
from relay.node.service import NodeServices
from relay.node.workers.links import WorkerLinkService
from relay.node.workers.shared_state import SharedStateService


class RedisWorkerLinkService(WorkerLinkService):
    """Adds the other workers to the exchange through which this worker reaches the other nodes."""

    _owns_exchange = False

    def _connect(self, node: NodeServices, options: MessageOptions) -> None:
        redis = node[RedisLookupService]
        self._join(redis.connector)
        self._links.set_receiver(redis.worker_transport.join(self._links, self.exchange.peers))


class RedisWorkerStateService(SharedStateService):
    """Shares only lifecycle events. A worker is ready once it has loaded the state from Redis itself."""

    def startService(self) -> None:
        super().startService()
        self._exchange.remote_nodes.startup.when_finished(lambda: self.ready.callback(None))
