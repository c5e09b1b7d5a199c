"""The routes of listeners that name Majula beside ``http``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from relay import errors
from relay.config import Listener
from relay.dialects.table import MAJULA, SIGNALING
from relay.http.site import Route
from relay.node.admin import Administration
from relay.node.capability import Capabilities
from relay.node.core import Core
from relay.node.majula_web.admission import Admission
from relay.node.majula_web.operations import Operations
from relay.node.majula_web.paths import Paths
from relay.node.majula_web.signaling import SignalingPaths

if TYPE_CHECKING:
    from relay.cluster.elections import RaftElections
    from relay.node.majula.starts import Starts


class MajulaWeb:
    """One per node, from the first such listener on."""

    def __init__(self, node: Capabilities) -> None:
        self._node = node
        core = self._core = node[Core]
        self._admission = Admission(node[Administration].api.keys, lambda: node.config)
        self._operations = Operations(core.hub, core.router, core.desk, self._elections, self._starts)

    def routes(self, listener: Listener, request_bytes_max: int) -> list[Route]:
        """For a ``Site``."""
        found = []
        if MAJULA in listener.protocols and listener.http.api:
            found += Paths(self._operations, self._admission).routes(request_bytes_max)
        if SIGNALING in listener.protocols:
            found += SignalingPaths(self._core.desk, self._admission, self._core.hub.wall).routes()
        return found

    def _elections(self) -> RaftElections:
        from relay.node.cluster_member import ClusterMember

        if self._node.place is not None:
            raise errors.Unsupported("Majula's elections need workers: 1; `$raft.campaign` works with any number")
        return self._node[ClusterMember].elections()

    def _starts(self) -> Starts:
        from relay.node.majula.capability import MajulaNode

        try:
            return self._node[MajulaNode].starts
        except KeyError:
            raise errors.Unsupported("tunnels and files lead to linked nodes, which need majula.token") from None
