"""The service behind the ``$raft`` procedures of a node that has neither a cluster nor the Redis store."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred

from relay.core.rpc.local_access import create_guard
from relay.errors import Unavailable, Unsupported
from relay.node.core import CoreService
from relay.node.data_layout import has_separate_stores
from relay.node.service import NodeService, NodeServices

if TYPE_CHECKING:
    from relay.core.sessions.session import Session
    from relay.node.local_keys.store import LocalKeyValueStore

PREFIX: Final = "$raft"
NOT_SHARED: Final = "these nodes share no key-value store; use store.kind: redis or a cluster"


class LocalKeyValueService(NodeService):
    """Opens the store at the first permitted call, so that it costs nothing on the many nodes that never use it."""

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._store: LocalKeyValueStore | None = None
        self._guard = create_guard(node[CoreService].hub, PREFIX, node.config.store.keys_api)
        node[CoreService].hub.system_procedure_guards[PREFIX] = self._check_access
        if node.worker is not None:
            self._share_with_workers()

    def _share_with_workers(self) -> None:
        from relay.cluster.coordination.procedures import ClusterProcedures, KeyValueProcedures
        from relay.node.workers.links import WorkerLinkService
        from relay.node.workers.procedures import ProcedureProxy, ProcedureServer

        hub = self._node[CoreService].hub
        links = self._node[WorkerLinkService]
        if self._node.owns_data:
            server = ProcedureServer(hub, links.rpc, self._open)
            links.observe_workers(server.worker_lost, lambda worker: None)
        else:
            ProcedureProxy(hub, links.rpc, self._node.config.store.keys_api, (KeyValueProcedures, ClusterProcedures))

    def _check_access(self, session: Session, name: str) -> None:
        self._guard(session, name)
        if self._node.owns_data:
            self._open()

    def _open(self) -> None:
        if has_separate_stores(self._node.config):
            raise Unsupported(NOT_SHARED)
        if not self.running:
            raise Unavailable("the node is stopping")
        if self._store is None:
            from relay.node.local_keys.store import LocalKeyValueStore

            self._store = LocalKeyValueStore(self._node)

    def stopService(self) -> Deferred[None] | None:
        """Close the store."""
        super().stopService()
        return None if self._store is None else self._store.close()
