"""The service that opens and closes the node's in-memory and on-disk stores."""

from __future__ import annotations

import time
from collections.abc import Iterator

import msgspec
from twisted.internet.defer import Deferred

from relay.interfaces.problems import Problem
from relay.node.service import NodeService, NodeServices
from relay.store.factory import StoreFactory
from relay.util.monotonic_clock import awake_or_asleep


class StorageService(NodeService):
    """Owns the node's stores.

    The stores that the configuration needs are opened at start-up, so that errors are reported early.
    """

    def __init__(self, node: NodeServices) -> None:
        config = node.config
        store = config.store
        if not node.owns_data:
            store = msgspec.structs.replace(store, kind="memory")  # a placeholder: secondary workers do not use it
        self.stores = StoreFactory(store, config.data, node.reactor, time.time, steady_s=awake_or_asleep)
        if any(each.history is not None and each.history.kind == "durable" for each in config.channels):
            _ = self.stores.history_durable
        self.queues = self.stores.queue_store
        self.presence = self.stores.presence
        self.sessions = self.stores.sessions
        self.last_values = self.stores.last_values if config.last_values.kind == "durable" else None
        if not node.owns_data:
            self._use_remote_stores(node, config.last_values.kind == "durable")

    def _use_remote_stores(self, node: NodeServices, last_values: bool) -> None:
        """Access the stores through RPC to the primary worker, which owns the data directory."""
        from relay.node.workers.links import WorkerLinkService
        from relay.node.workers.remote_stores import RemoteLastValues, RemotePresenceStore

        self.presence = RemotePresenceStore(lambda: node[WorkerLinkService].work)
        self.last_values = RemoteLastValues(lambda: node[WorkerLinkService].work) if last_values else None

    def problems(self) -> Iterator[Problem]:
        """Yield the current problems of the node's own stores."""
        if self.stores.figures().get("full"):
            yield disk_problem("the store has no room left")

    def startService(self) -> None:
        """Open the stores. May raise ``ConfigError``."""
        super().startService()
        self.stores.start()

    def stopService(self) -> Deferred[None]:
        """Flush pending writes and close the stores."""
        super().stopService()
        return self.stores.stop()


def disk_problem(cause: str) -> Problem:
    """Describe a full disk."""
    return Problem("disk", f"durable writes are rejected: {cause}; free some disk space", unready=True)
