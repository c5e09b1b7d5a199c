"""Selects the HTTP routes for listeners that enable both ``http`` and a Majula protocol."""

from __future__ import annotations

from typing import TYPE_CHECKING

from relay import errors
from relay.compat.majula.http.api import MajulaApi
from relay.compat.majula.http.auth import ApiAccess
from relay.compat.majula.http.operations import MajulaOperations
from relay.compat.majula.http.signaling import SignalingApi
from relay.config import Listener
from relay.dialects.registry import MAJULA, SIGNALING
from relay.http.site import Route
from relay.node.admin import AdminService
from relay.node.admission import AdmissionService
from relay.node.core import CoreService
from relay.node.service import NodeServices
from relay.protocols.http.server import HttpServer
from relay.protocols.listener_context import ListenerContext

if TYPE_CHECKING:
    from relay.compat.majula.service import MajulaService
    from relay.http.connection import HttpConnection, RequestProcessor
    from relay.http.message import ParsedHead
    from relay.keys.raft_elections import RaftElections


class MajulaWeb:
    """Holds the state that Majula's HTTP routes share. A node creates one for the first listener that needs it."""

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        core = self._core = node[CoreService]
        self._access = ApiAccess(node[AdminService].api.keys, lambda: node.config, core.plugins)
        self._operations = MajulaOperations(core.hub, core.router, core.dispatcher, self._elections, self._service)

    @classmethod
    def for_node(cls, node: NodeServices) -> MajulaWeb:
        """Return the node's instance, creating it if necessary."""
        shared_state = node[AdmissionService].protocol_state
        web = shared_state.get(__name__)
        if not isinstance(web, MajulaWeb):
            web = shared_state[__name__] = cls(node)
        return web

    def routes(self, listener: Listener, request_bytes_max: int) -> list[Route]:
        """Return the API and signaling routes that ``listener`` enables."""
        routes = []
        if MAJULA in listener.protocols and listener.http.api:
            routes += MajulaApi(self._operations, self._access).routes(request_bytes_max)
        if SIGNALING in listener.protocols:
            routes += SignalingApi(self._core.dispatcher, self._access, self._core.hub.unix_time).routes()
        return routes

    def serve_maps(self, context: ListenerContext) -> None:
        """Make a listener that serves the API also serve the paths of the dynamic proxy."""
        service = self._service()
        listener = context.listener
        if service is None or MAJULA not in listener.protocols or not listener.http.api:
            return

        def forwarder(connection: HttpConnection, head: ParsedHead) -> RequestProcessor | None:
            if service.maps is None:
                return None
            return service.maps.forwarder(context, connection, head)

        if isinstance(context.http, HttpServer):
            context.http.divert(forwarder)

    def _elections(self) -> RaftElections:
        from relay.node.cluster.service import ClusterNodeService

        if self._node.worker is not None:
            raise errors.Unsupported("Majula's elections need workers: 1; `$raft.campaign` works with any number")
        return self._node[ClusterNodeService].elections()

    def _service(self) -> MajulaService | None:
        if not self._node.config.majula.token:
            return None
        from relay.compat.majula.service import MajulaService

        return self._node[MajulaService]
