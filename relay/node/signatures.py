"""Keeps the state that the HTTP bridges of all listeners share, and that outlasts a reload."""

from __future__ import annotations

from relay.core.auth.used_signatures import UsedSignatures
from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices


class HttpBridgeService(NodeService):
    """Runs even on a node without a bridge, because a reload can add one."""

    def __init__(self, node: NodeServices) -> None:
        super().__init__(node)
        self.signatures = UsedSignatures(node.collaborators().peer_requests, node[CoreService].hub.unix_time)
