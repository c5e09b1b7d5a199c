"""Shares the primary worker's key-value store with the other workers."""

from __future__ import annotations

from relay.core.channels.memberships import MEMBERS, encode_row
from relay.keys.procedures import ClusterProcedures, KeyValueProcedures
from relay.node.config_sources.app_config import AppConfig
from relay.node.core import CoreService
from relay.node.local_keys.memberships import Membership
from relay.node.local_keys.service import LocalKeyValueService
from relay.node.service import NodeServices
from relay.node.workers.links import WorkerLinkService
from relay.node.workers.procedures import ProcedureProxy, ProcedureServer
from relay.wire.key_groups import DEFAULT_GROUP


class PrimaryKeyValueService(LocalKeyValueService):
    """Also answers the calls that the other workers forward."""

    def __init__(self, node: NodeServices) -> None:
        super().__init__(node)
        ProcedureServer(node[CoreService].hub, node[WorkerLinkService].rpc, self._open)

    def _keep_memberships(self, stored: list[Membership]) -> None:
        rows = [(MEMBERS, *encode_row(*membership)) for membership in stored]
        self._node[WorkerLinkService].tables.keep_memberships(self._memberships, rows)


class SecondaryKeyValueService(LocalKeyValueService):
    """Forwards the calls to the primary worker."""

    def __init__(self, node: NodeServices) -> None:
        super().__init__(node)
        rpc = node[WorkerLinkService].rpc
        classes = (KeyValueProcedures, ClusterProcedures, AppConfig)
        ProcedureProxy(node[CoreService].hub, rpc, node.config.store.keys_api, classes)

    def _open(self, group: str = DEFAULT_GROUP) -> None:
        """Leave the store to the primary worker."""
