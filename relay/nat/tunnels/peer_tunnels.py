"""Shares HTTP tunnels between nodes: a host has one owner, and every node's proxy has a route to it.

A node fetches the tunnels of its peers every second, and at once when a peer opens one. It prefers its own tunnels.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.internet.defer import Deferred, gatherResults
from twisted.logger import Logger

from relay import errors
from relay.nat.proxy.connectors import DynamicBackend
from relay.nat.proxy.proxy import Proxy
from relay.nat.tunnels.forwarding import CONNECT, ConnectRequest, RemoteConnector, accept_stream
from relay.nat.tunnels.http_ingress import offer_route
from relay.nat.tunnels.peer_streams import PeerStreams
from relay.nat.tunnels.registry import TunnelRegistry, shared_settings
from relay.util.node_ids import NodeId
from relay.wire.tunnels.messages import TunnelGrant, TunnelRequest
from relay.wire.tunnels.resumable_pipe import Soon

if TYPE_CHECKING:
    from relay.core.sessions.session import Session

log = Logger(namespace="relay.tunnels")

CHECK_HOST: Final = "tunnels.check_host"
LIST: Final = "tunnels.list"
OPENED: Final = "tunnels.opened"

Owner = tuple[str, str]
Claim = tuple[str, Owner]
"""A host, and the realm and user that want it."""


class RemoteTunnel(msgspec.Struct, frozen=True):
    """Describes a usable HTTP tunnel to other nodes."""

    node: NodeId
    label: str
    owner: Owner
    request: TunnelRequest
    is_attached: bool


class PeerTunnels:
    """Exchanges HTTP tunnels with the other nodes. ``get_proxy`` returns None if this node serves no visitors."""

    def __init__(
        self, registry: TunnelRegistry, streams: PeerStreams, get_proxy: Callable[[], Proxy | None], soon: Soon
    ) -> None:
        self._registry = registry
        self._streams = streams
        self._requests = streams.requests
        self._get_proxy = get_proxy
        self._soon = soon
        self._pending_claims: list[Claim] = []
        self._tunnels_by_node: dict[NodeId, list[RemoteTunnel]] = {}
        self._routes: dict[str, list[RemoteTunnel]] = {}
        self._withdraw_by_route: dict[str, Callable[[], None]] = {}

        self._requests.register(CHECK_HOST, Claim, self._check_host)
        self._requests.register(LIST, tuple[str, bytes], self._list_tunnels)
        self._requests.register(
            OPENED, int, lambda node: self._fetch(node).addCallback(lambda _: self._update_routes())
        )
        self._requests.register(CONNECT, ConnectRequest, partial(accept_stream, registry, streams))

    async def open(self, session: Session, number: int, request: TunnelRequest) -> TunnelGrant:
        """Open a tunnel like ``TunnelRegistry.open``, unless another user has its host on another node."""
        registry = self._registry
        if request.kind != "http":
            return registry.open(session, number, request)

        request = registry.authorize_request(session, request)
        claim = request.host, registry.mux_session_of(session).owner
        self._pending_claims.append(claim)
        try:
            for error in await self._requests.call_each(self._requests.peers(), CHECK_HOST, claim, None):
                if error is not None and not isinstance(error, errors.NotFound):  # That node has no tunnels.
                    raise error
            self._withdraw(_route_name(request))
            grant = registry.open(session, number, request)
        finally:
            self._pending_claims.remove(claim)
            self._update_routes()

        await self._requests.call_each(self._requests.peers(), OPENED, self._requests.node, None)
        return grant

    def poll(self) -> None:
        """Forget the tunnels of lost nodes, and fetch those of the others. Call this every second."""
        peers = self._requests.peers()
        for node in self._tunnels_by_node.keys() - peers:
            del self._tunnels_by_node[node]
        gatherResults([self._fetch(node) for node in peers]).addCallback(lambda _: self._update_routes())

    def has_unsent_data(self) -> bool:
        """Return whether a stream has data that it has not yet passed to another node."""
        return any(stream.has_unsent_data() for stream in self._streams.by_id.values())

    def _check_host(self, claim: Claim) -> None:
        host, owner = claim
        held = [(endpoint.request.host, endpoint.owner) for endpoint in self._registry.endpoints.values()]
        if any(other_host == host and other != owner for other_host, other in held + self._pending_claims):
            raise errors.Conflict(f"the host {host} belongs to another user's tunnel; choose another")

    def _list_tunnels(self, query: tuple[str, bytes]) -> list[RemoteTunnel] | None:
        """Return the tunnels for a node with the same domain, or None if it already has this list."""
        domain, known_digest = query
        if domain != self._registry.accounts.config.domain:
            return []
        tunnels = [
            RemoteTunnel(self._requests.node, tunnel.label, endpoint.owner, tunnel.request, tunnel.mux_session.attached)
            for endpoint in self._registry.endpoints.values()
            if endpoint.request.kind == "http"
            for tunnel in endpoint.usable_tunnels()
        ]
        return None if _digest(tunnels) == known_digest else tunnels

    def _fetch(self, node: NodeId) -> Deferred[None]:
        def received(responses: list[object]) -> None:
            (tunnels,) = responses
            if isinstance(tunnels, list):  # After an error, the next poll tries again.
                self._tunnels_by_node[node] = tunnels

        query = self._registry.accounts.config.domain, _digest(self._tunnels_by_node.get(node, []))
        return self._requests.call_each([node], LIST, query, list[RemoteTunnel] | None).addCallback(received)

    def _update_routes(self) -> None:
        wanted = self._choose_routes()
        proxy = self._get_proxy() if wanted else None
        for name in list(self._routes):
            if proxy is None or name not in wanted:
                self._withdraw(name)
        for name, tunnels in wanted.items():
            if proxy is not None and tunnels != self._routes.get(name):
                self._offer(proxy, name, tunnels)

    def _choose_routes(self) -> dict[str, list[RemoteTunnel]]:
        """Group the remote tunnels by route. After a partition, tunnels may conflict, and then the first one wins."""
        endpoints = self._registry.endpoints.values()
        local_routes = {_route_name(endpoint.request) for endpoint in endpoints}
        owner_by_host = {endpoint.request.host: endpoint.owner for endpoint in endpoints}
        tunnels = [tunnel for node_tunnels in self._tunnels_by_node.values() for tunnel in node_tunnels]
        tunnels.sort(key=lambda tunnel: (not tunnel.is_attached, tunnel.node))

        routes: dict[str, list[RemoteTunnel]] = {}
        for tunnel in tunnels:
            name = _route_name(tunnel.request)
            if name in local_routes or owner_by_host.setdefault(tunnel.request.host, tunnel.owner) != tunnel.owner:
                continue
            chosen = routes.setdefault(name, [])
            if not chosen or _can_share_route(chosen[0], tunnel):
                chosen.append(tunnel)
        return routes

    def _offer(self, proxy: Proxy, name: str, tunnels: list[RemoteTunnel]) -> None:
        backends = []
        for tunnel in tunnels:
            request = tunnel.request
            connector = RemoteConnector(self._streams, tunnel.node, request.name, tunnel.label, self._soon)
            backends.append(
                DynamicBackend(tunnel.label, connector, request.weight, reuses_connections=not request.announced)
            )

        self._routes[name] = tunnels
        self._withdraw_by_route[name] = partial(proxy.remove_dynamic_route, name)
        try:
            offer_route(proxy, name, tunnels[0].request, backends, self._registry.accounts.config)
        except errors.RelayError as error:
            log.warn("this node cannot serve another node's tunnel {name}: {error}", name=name, error=str(error))

    def _withdraw(self, name: str) -> None:
        if self._routes.pop(name, None) is not None:
            self._withdraw_by_route.pop(name)()


def _can_share_route(first: RemoteTunnel, second: RemoteTunnel) -> bool:
    return first.is_attached == second.is_attached and shared_settings(first.request) == shared_settings(second.request)


def _route_name(request: TunnelRequest) -> str:
    """Return a name for the proxy that no local tunnel can have."""
    return f"@{request.host}{request.path}"


def _digest(tunnels: list[RemoteTunnel]) -> bytes:
    return sha256(msgspec.msgpack.encode(tunnels)).digest()
