"""The mesh service: nodes discover each other and route messages between their clients, without shared storage."""

from __future__ import annotations

import os
import random
from collections.abc import Collection, Iterator
from typing import Any, Final

from twisted.internet.endpoints import serverFromString
from twisted.internet.error import CannotListenError
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.admin.handlers.cluster import ClusterBackend
from relay.cluster.links.transport import AcceptFactory
from relay.cluster.membership.discovery import DnsDiscovery
from relay.cluster.mesh import Mesh, link_options
from relay.config import Config
from relay.core.collaborators import HubCollaborators
from relay.errors import ConfigError
from relay.interfaces.problems import Problem
from relay.internode.multihop.codec import HUB
from relay.internode.multihop.router import MultiHopRouter
from relay.internode.peers import options_for
from relay.internode.startup_sync import DISCOVERY_S
from relay.node.bridges.webhook_handover import WebhookHandoverService
from relay.node.cluster.discovery import create_discovery_backends
from relay.node.cluster.metrics import MessageCollector, RouteCollector
from relay.node.cluster.status import MeshStatus
from relay.node.cluster.version_check import find_incompatible_peers
from relay.node.deployment import Deployment
from relay.node.exchange import NodeConnector
from relay.node.service import NodeService, NodeServices, ServiceClasses
from relay.util.fork_descriptors import mark_port

log = Logger()

ACK_WAIT_S: Final = 0.2
PORT: Final = 7400
NODE_BYTES: Final = 6


class MeshDeployment(Deployment):
    """A node in a mesh, which shares messages with the others but has its own store."""

    has_separate_queues = True

    def find_incompatible_nodes(self, config: Config) -> Collection[str]:
        assert config.mesh is not None
        return find_incompatible_peers(config.mesh, config.registry)

    def link_services(self) -> ServiceClasses:
        return MeshService, WebhookHandoverService

    def cluster_backend(self, node: NodeServices) -> ClusterBackend:
        return node[MeshService].member


class MeshService(NodeService):
    """Joins this node to a mesh. Runs when the ``mesh`` section is configured."""

    def __init__(self, node: NodeServices) -> None:
        section = node.config.mesh
        assert section is not None
        self._section = section
        self._reactor = node.reactor
        self._port: Any = None

        options = options_for(section.messages, ACK_WAIT_S, node.config.limits.frame_bytes_max)
        number = int.from_bytes(os.urandom(NODE_BYTES), "big") + 1
        backends = create_discovery_backends(node, section)
        self._resolvers = [backend for backend in backends if isinstance(backend, DnsDiscovery)]
        mesh = self._mesh = Mesh(
            section.name,
            str(section.secret).encode(),
            number,
            backends,
            node.reactor,
            random.random,
            os.urandom,
            nodes_max=section.nodes_max,
            forget_s=section.forget_s,
            options=link_options(options.send_buffer_bytes, options.link_frame_bytes_max, section.nodes_max),
            direct_max=0 if section.hub else section.direct_max,
        )

        routes = self._routes = MultiHopRouter(
            node=number,
            boot=number,
            links=mesh.links,
            clock=node.reactor,
            address=mesh.links.address_of,
            forwarded_bytes_max=options.queue_bytes_max,
            role=HUB if section.hub else 0,
            on_paths=mesh.finder.paths_changed,
        )

        self._connector = NodeConnector(node, number, number, routes, options, is_mesh=True)
        self._connector.track_history_gaps()
        self._exchange = self._connector.exchange
        mesh.links.set_receiver(routes)
        self.member = MeshStatus("mesh", section.name, self._exchange, routes)
        self.collectors = (MessageCollector(self._exchange, self._connector.migrations), RouteCollector(routes))

    def collaborators(self, found: HubCollaborators) -> HubCollaborators:
        return self._connector.extend(found)

    def problems(self) -> Iterator[Problem]:
        return self._mesh.links.incompatible_nodes.problems()

    def startService(self) -> None:
        """Listen for links and start discovering peers."""
        super().startService()
        self._port = self._listen()
        self._exchange.start()
        self._routes.start(self._exchange.peers)
        self._mesh.start(self._port.getHost().port)

        finder = self._mesh.finder
        discovery_ends_s = self._reactor.seconds() + DISCOVERY_S

        def is_discovering() -> bool:
            # A slow start can use up the time before an address of ``find`` has even been resolved.
            is_resolving = any(resolver.is_resolving for resolver in self._resolvers)
            return is_resolving or finder.is_probing or self._reactor.seconds() < discovery_ends_s

        self._exchange.remote_nodes.startup.begin_with_discovery(
            finder.discovered_nodes, is_discovering, self._section.messages.meeting_s
        )

    def stopService(self) -> Any:
        """Leave the mesh and stop listening."""
        super().stopService()
        self._exchange.stop()
        self._routes.stop()
        self._mesh.stop()
        return None if self._port is None else self._port.stopListening()

    def _listen(self) -> Any:
        """Listen on ``mesh.listen``. If that is not set, use ``PORT``, or any free port if ``PORT`` is taken.

        Raises ``ConfigError`` on failure.
        """
        address = self._section.listen
        result = self._try_listen(address or f"tcp:{PORT}")
        if isinstance(result, Failure) and not address:
            result = self._try_listen("tcp:0")
        if isinstance(result, Failure):
            result.trap(CannotListenError)
            raise ConfigError(f"mesh.listen: {result.getErrorMessage()}")
        mark_port(result)
        log.info("other nodes reach this one at port {port}", port=result.getHost().port)
        return result

    def _try_listen(self, address: str) -> Any:
        results: list[Any] = []
        endpoint = serverFromString(self._reactor, address)
        endpoint.listen(AcceptFactory(self._mesh.links)).addBoth(results.append)
        return results[0]
