"""The service that joins relay to a cluster of the "due" game server framework.

A due cluster consists of gates (gateways) and nodes (back-end servers), and relay can take either role. This service
accepts connections (links) from the other instances and adds relay to the registry. It also tracks the state that
relay reports to them: ``work``, ``busy``, ``hang`` or ``shut``.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.error import CannotListenError
from twisted.internet.interfaces import IStreamClientEndpoint
from twisted.logger import Logger

from relay.bridges.registries.base import Poller, RecordCatalog
from relay.bridges.registries.node_discovery import RENEWALS
from relay.compat.due.gate import GateRequestHandler
from relay.compat.due.links import HANDSHAKE_SEQ, DueLinkFactory, IncomingLink
from relay.compat.due.locator import Locator
from relay.compat.due.node import RemoteClients
from relay.compat.due.peers import Peers
from relay.compat.due.protocol import link
from relay.compat.due.protocol.frames import layout_of
from relay.compat.due.protocol.instances import Instance, endpoint_of, instance_of
from relay.compat.due.protocol.link import Request
from relay.compat.due.registry import DueRegistry
from relay.config import Config, Listener
from relay.config._server_address import ServerAddress
from relay.config.addresses import host_and_port
from relay.errors import ConfigError, Unavailable
from relay.interfaces.problems import Problem
from relay.node.admission import AdmissionService
from relay.node.bridges.registry import catalog_for
from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices
from relay.protocols.listener_context import ListenerContext
from relay.util.dialer import dialer_for
from relay.util.fork_descriptors import mark_port

log = Logger()

LISTENER: Final = "due_cluster"
ALIAS: Final = "relay"
BACKLOG: Final = 1024


class DueService(NodeService):
    """Runs relay as a due gate or node when the ``due_cluster`` section is configured.

    Attributes:
        port: The listening port, once the service has started.
    """

    def __init__(self, node: NodeServices) -> None:
        config = node.config
        core = node[CoreService]
        section = node.config.due_cluster
        assert section is not None
        self.port: Any = None
        self._section = section
        self._reactor = reactor = node.reactor
        self._id = section.id or core.node_id
        self._state = "work"

        own_kind = link.GATE if section.role == "gate" else link.NODE
        handshake = Request(link.HANDSHAKE, HANDSHAKE_SEQ, own_kind, text=self._id)
        self._links = DueLinkFactory(section, handshake, config.limits.frame_bytes_max, reactor, lambda: self)
        self._peers = Peers(self._links, self._endpoint)
        self._locator: Locator | None = None
        if section.locator is not None:
            self._locator = Locator(section.locator, self._id, self._endpoint, reactor, self._links.warn)

        self._listener_context: ListenerContext | None = None
        self._handler: GateRequestHandler | RemoteClients
        if section.role == "gate":
            layouts = [layout_of(listener.due) for listener in config.listeners if "due" in listener.protocols]
            self._handler = GateRequestHandler(core.hub, core.node_api, self._peers, layouts, self._locator)
        else:
            gate = node[AdmissionService].admission
            listener = Listener(name=LISTENER, address=section.address, protocols=("due",), due=section.clients)
            self._listener_context = ListenerContext(
                listener,
                gate,
                core.flusher,
                core.hub.wheel,
                reactor,
                config.limits,
                config.timing,
                config.slow,
                gate.addresses,
            )
            self._handler = RemoteClients(core.hub, core.node_api, self._peers, self._listener_context)

        self._catalog: RecordCatalog | None = None
        self._pollers: list[Poller] = []
        settings = config.registry
        if settings is not None and settings.kind != "kubernetes":
            catalog = catalog_for(settings, reactor)
            assert isinstance(catalog, RecordCatalog)
            self._catalog = catalog
            registry = DueRegistry(catalog, settings.kind)
            renew_s = min(settings.look_s, settings.ttl_s / RENEWALS)
            self._pollers = [
                Poller(
                    "looking for instances of due", partial(self._poll_registry, registry), settings.look_s, reactor
                ),
                Poller("registering with due", partial(self._register, registry), renew_s, reactor),
            ]

    def startService(self) -> None:
        """Listen for links and start discovering due instances."""
        super().startService()
        host, port = host_and_port(self._section.address)
        try:
            self.port = self._reactor.listenTCP(port, self._links, BACKLOG, host)
        except CannotListenError as error:
            raise ConfigError(f"due_cluster.address: cannot listen there: {error.socketError}") from None
        mark_port(self.port)

        self._update_peers([])
        if self._locator is not None:
            self._locator.start()
        for poller in self._pollers:
            poller.start()

    def reconfigure(self, config: Config) -> None:
        """Apply the new limits and timing."""
        self._links.frame_bytes_max = config.limits.frame_bytes_max
        if self._listener_context is not None:
            self._listener_context.limits = config.limits
            self._listener_context.timing = config.timing

    def problems(self) -> Iterator[Problem]:
        """Yield a problem if the Redis server in which due records each user's gate and nodes is unusable."""
        if self._locator is not None and self._locator.error:
            error = self._locator.error
            yield Problem("redis", f"cannot use due's Redis: {error}; check the server and due_cluster.locator")

    def drain(self) -> None:
        """Report the state ``hang`` to the due cluster, so that its gates (gateways) choose other nodes."""
        self._state = "hang"

    def stopService(self) -> Deferred[None]:
        """Leave the registry, and close all links."""
        super().stopService()
        return Deferred.fromCoroutine(self._leave())

    def serve(self, source: IncomingLink, request: Request) -> None:
        """Handle a request to get or set this instance's state. Pass any other request to the gate or node handler."""
        if request.route == link.GET_STATE:
            source.answer(request, link.OK, bytes((link.STATES.index(self._state),)))
        elif request.route != link.SET_STATE:
            self._handler.serve(source, request)
        elif request.kind < len(link.STATES):
            self._state = link.STATES[request.kind]
            source.answer(request, link.OK)
        else:
            source.answer(request, link.FAILED)

    def link_lost(self, source: IncomingLink) -> None:
        """Notify the gate or node handler that the last link from a due instance has closed."""
        self._handler.link_lost(source)

    def _endpoint(self, host: str, port: int) -> IStreamClientEndpoint:
        return dialer_for(self._reactor, ServerAddress(host, port, timeout_s=self._section.connect_s))

    def _update_peers(self, registered: list[Instance]) -> None:
        if self._peers.update([*registered, *map(instance_of, self._section.peers)]):
            self._handler.peers_changed()

    async def _poll_registry(self, registry: DueRegistry) -> None:
        """Reload the list of peers from the registry. If the registry cannot be read, keep the current list."""
        peer_role = "node" if self._section.role == "gate" else "gate"
        self._update_peers(await registry.members(peer_role))

    async def _register(self, registry: DueRegistry) -> None:
        role = self._section.role
        address = self.port.getHost()
        instance = Instance(
            id=self._id,
            endpoint=endpoint_of(address.host, address.port),
            name=role,
            kind=role,
            alias=ALIAS,
            state=self._state,
            events=list(self._handler.events),
            routes=self._handler.routes(),
            weight=1,
        )
        await registry.register(instance)

    async def _leave(self) -> None:
        for poller in self._pollers:
            poller.stop()
        if self._catalog is not None:
            try:
                await self._catalog.withdraw()
            except Unavailable as error:
                log.warn("this node stays in due's registry for registry.ttl_s: {error}", error=str(error))
            await self._catalog.close()

        if self.port is not None:
            for incoming in list(self._links.incoming):
                incoming.transport.abortConnection()
            self._peers.update(())
            if self._locator is not None:
                await self._locator.stop()
            stopped = self.port.stopListening()
            if stopped is not None:
                await stopped
