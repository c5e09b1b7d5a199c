"""Runs the tunnel registry and opens an ingress for each tunnel.

An ingress is where external clients connect: a TCP port, a UDP port or a route in the reverse proxy.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, Literal

import msgspec
from twisted.internet.task import deferLater
from twisted.logger import Logger

from relay import errors
from relay.admin.schema.tunnels import OpenTunnel, TunnelShown
from relay.config import Config
from relay.config.tunnels import Tunnels
from relay.dialects.registry import PROXY
from relay.nat.tunnels.endpoints import Ingress, Tunnel, TunnelEndpoint
from relay.nat.tunnels.metered_stream import INBOUND, OUTBOUND
from relay.nat.tunnels.procedures import TunnelProcedures
from relay.nat.tunnels.registry import TunnelRegistry
from relay.node.admission import AdmissionService
from relay.node.core import CoreService
from relay.node.endpoints import parse_endpoint as parse_endpoint
from relay.node.nat.proxy.service import ProxyService
from relay.node.nat.tunnels.tcp import IngressConnection, TcpIngress
from relay.node.nat.tunnels.udp import UdpIngress
from relay.node.service import NodeServices
from relay.protocols.listener import describe_bind_error
from relay.util.iteration_end import iteration_end_scheduler
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.tunnels.messages import PREFIX, OpenTunnelCommand, TunnelRequest

if TYPE_CHECKING:
    from relay.nat.proxy.proxy import Proxy
    from relay.nat.tunnels.peer_tunnels import PeerTunnels

log = Logger(namespace="relay.tunnels")

POLL_S: Final = 0.05
"""How often a draining node checks whether any streams remain."""


class TunnelRuntime:
    """Opens ingresses for tunnels and drains them at shutdown. ``registry`` holds the open tunnels."""

    def __init__(self, node: NodeServices, config: Tunnels) -> None:
        core = self._core = node[CoreService]
        self._node = node
        self._connections: set[IngressConnection] = set()
        self.registry = TunnelRegistry(
            config,
            core.node_api,
            core.hub.wheel,
            iteration_end_scheduler(node.reactor),
            self._open_ingress,
            os.urandom,
            lambda: node.is_draining or node[AdmissionService].admission.draining.is_active,
        )
        core.hooks.add(self.registry)
        self.peers = self._connect_to_peers()
        core.provide(TunnelProcedures(self.registry, self.peers))

    def _connect_to_peers(self) -> PeerTunnels | None:
        requests = self._node.collaborators().peer_requests
        if requests is None:
            return None
        from relay.nat.tunnels.peer_streams import PeerStreams
        from relay.nat.tunnels.peer_tunnels import PeerTunnels  # loads the proxy

        streams = PeerStreams(requests, self._core.hub.wheel)
        return PeerTunnels(
            self.registry, streams, self._proxy_for_visitors, iteration_end_scheduler(self._node.reactor)
        )

    def _proxy_for_visitors(self) -> Proxy | None:
        config = self._node.config
        has_listener = any(PROXY in listener.protocols for listener in config.listeners)
        if config.tunnels is None or (config.proxy.driver == "builtin" and not has_listener):
            return None
        return self._node[ProxyService].proxy

    def describe(self, realm: str) -> list[TunnelShown]:
        """Describe the tunnels of ``realm``, or of all realms if it is empty."""
        endpoints = [
            endpoint for _, endpoint in sorted(self.registry.endpoints.items()) if realm in ("", endpoint.owner[0])
        ]
        return [_describe_tunnel(tunnel) for endpoint in endpoints for tunnel in endpoint.tunnels]

    async def request_tunnel(self, request: OpenTunnel, realm: str) -> str:
        """Ask the most recently connected client of ``request.user`` to open a tunnel.

        Return the tunnel's URL. May raise ``RelayError``.
        """
        sessions = [
            carrier.session for carrier in self.registry.mux_sessions.values() if carrier.owner == (realm, request.user)
        ]
        candidates = [session for session in sessions if session is not None and request.device in ("", session.device)]
        if not candidates:
            raise errors.NotFound(f"no client of {request.user} waits for tunnels here (relay expose --allow TARGET)")

        command = OpenTunnelCommand(
            TunnelRequest(kind=request.kind, name=request.tunnel, port=request.port), request.target
        )
        message = Message(kinds.PULL, f"{PREFIX}.asked", msgspec.json.encode(command), kinds.JSON)
        await self._core.node_api.pull_session(candidates[-1], message, None)

        endpoint = self.registry.endpoints.get(request.tunnel)
        if endpoint is None:
            raise errors.Refused("the client accepted the request but did not open the tunnel")
        return endpoint.ingress.url

    async def drain(self) -> None:
        """Release all tunnel names, and wait up to ``drain_s`` for open streams to finish."""
        reactor = self._node.reactor
        carriers = self.registry.mux_sessions
        sessions = [carrier.session for carrier in carriers.values() if carrier.session is not None]
        for session in sessions:
            self.registry.session_ended(session, "")

        deadline = reactor.seconds() + self._config().drain_s
        while reactor.seconds() < deadline and self._has_open_streams():
            await deferLater(reactor, POLL_S)
        if carriers:
            self.close_all("the node is stopping")
            await deferLater(reactor, POLL_S)

    def close_all(self, reason: str) -> None:
        """Close all multiplexed tunnel connections."""
        for carrier in list(self.registry.mux_sessions.values()):
            carrier.close(reason)

    def _has_open_streams(self) -> bool:
        if any(carrier.mux.streams and carrier.attached for carrier in self.registry.mux_sessions.values()):
            return True
        if self.peers is not None and self.peers.has_unsent_data():
            return True
        return any(_has_timeout(connection) for connection in self._connections)

    def _config(self) -> Tunnels:
        return self.registry.accounts.config

    def _open_ingress(self, endpoint: TunnelEndpoint, ports: Iterable[int]) -> Ingress:
        if endpoint.request.kind == "http":
            ingress = self._http_ingress(endpoint)
        else:
            ingress = self._port_ingress(endpoint, ports)
        user = endpoint.owner[1].partition("\0")[0] or "a client without a user"
        log.info("{user} has the tunnel {name} at {url}", user=user, name=endpoint.request.name, url=ingress.url)
        return ingress

    def _port_ingress(self, endpoint: TunnelEndpoint, ports: Iterable[int]) -> Ingress:
        kind = endpoint.request.kind
        reactor = self._node.reactor
        wheel = self._core.hub.wheel
        used_ports = {other.ingress.port for other in self.registry.endpoints.values() if other.request.kind == kind}
        for port in ports:
            if port in used_ports:
                continue
            try:
                if kind == "udp":
                    return UdpIngress(endpoint, port, reactor, wheel, self._config)
                return TcpIngress(endpoint, port, reactor, wheel, self._config, self._connections)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise errors.Refused(
                        f"the node cannot listen on port {port}: {describe_bind_error(error)}"
                    ) from None
        if endpoint.request.port:
            raise errors.Conflict(f"port {endpoint.request.port} is in use; choose another, or leave it to the node")
        raise errors.Conflict("all of this user's ports are in use (ports of its quota)")

    def _http_ingress(self, endpoint: TunnelEndpoint) -> Ingress:
        from relay.nat.tunnels.http_ingress import HttpIngress  # loads the proxy

        url_template = _proxy_url_template(self._node.config)
        return HttpIngress(
            endpoint,
            self._node[ProxyService].proxy,
            url_template,
            iteration_end_scheduler(self._node.reactor),
            self._config(),
        )


def _proxy_url_template(config: Config) -> str:
    """Return a template for the proxy's URL, with ``{}`` in place of the host.

    A TLS listener is preferred. Raise ``Unsupported`` if the proxy has no suitable listener.
    """
    if config.proxy.driver != "builtin":
        scheme = "http"
        port = config.proxy.outside.listen.rpartition(":")[2]
    else:
        listeners = [listener for listener in config.listeners if PROXY in listener.protocols]
        if not listeners:
            raise errors.Unsupported("HTTP tunnels need a listener with `protocols: [proxy]`, and this node has none")
        preferred = next((listener for listener in listeners if listener.tls), listeners[0])
        scheme = "https" if preferred.tls else "http"
        port = parse_endpoint(preferred.address).options.get("port", "")

    is_default_port = not port or (scheme, port) in (("http", "80"), ("https", "443"))
    return f"{scheme}://{{}}" if is_default_port else f"{scheme}://{{}}:{port}"


def _has_timeout(connection: IngressConnection) -> bool:
    """Return whether a timeout is pending on the connection, for example while it flushes its last bytes."""
    return connection.bucket is not None


def _describe_tunnel(tunnel: Tunnel) -> TunnelShown:
    endpoint = tunnel.endpoint
    carrier = tunnel.mux_session
    state: Literal["up", "down", "away"] = "away"
    if carrier.attached:
        state = "up" if tunnel.healthy else "down"
    return TunnelShown(
        tunnel=endpoint.request.name,
        url=endpoint.ingress.url,
        user=carrier.identity.user,
        target=tunnel.request.target,
        state=state,
        streams=tunnel.streams,
        opened=tunnel.opened,
        refused=tunnel.refused + (endpoint.refused if tunnel is endpoint.tunnels[0] else 0),
        bytes_in=tunnel.bytes[INBOUND],
        bytes_out=tunnel.bytes[OUTBOUND],
        round_trip_ms=round(carrier.mux.round_trip_s * 1000, 1),
        realm=endpoint.owner[0],
    )
