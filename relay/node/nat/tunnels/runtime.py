"""Runs the tunnel registry and opens an ingress for each tunnel.

An ingress is where external clients connect: a TCP port, a UDP port or a route in the reverse proxy.

A reload applies changed quotas, ``streams_per_address_max`` and the limits of UDP flows at once. The other limits apply
to new tunnels, or for ``away_s``, ``streams_max`` and the windows, to new clients.

A stopping node releases its ports at once, so a new node with another data directory can start while the open streams
finish. On an HTTP connection that is already open, it serves requests until the tunnel's session ends or migrates. It
then answers the next request with 503, and closes the connection.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable
from contextlib import suppress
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
from relay.nat.tunnels.remote_sessions import REQUEST_TIMEOUT_S, CarrierSession
from relay.node.admission import AdmissionService
from relay.node.auth import AuthService
from relay.node.core import CoreService
from relay.node.endpoints import parse_endpoint
from relay.node.nat.proxy.service import ProxyService
from relay.node.nat.tunnels.sharing import TunnelSharing
from relay.node.nat.tunnels.tcp import IngressConnection, TcpIngress
from relay.node.nat.tunnels.udp import UdpIngress
from relay.node.service import NodeServices
from relay.protocols.listener import describe_bind_error
from relay.util.iteration_end import iteration_end_scheduler
from relay.wire.tunnels.messages import PREFIX, OpenTunnelCommand, TunnelGrant, TunnelRequest

if TYPE_CHECKING:
    from relay.nat.tunnels.peer_tunnels import PeerTunnels
    from relay.protocols.tunnel import MuxTarget

log = Logger()

ASK_CLIENT: Final = "tunnels.ask_client"
POLL_S: Final = 0.05
"""How often a draining node checks whether any streams remain."""


class TunnelRuntime:
    """Opens ingresses for tunnels and drains them at shutdown. ``registry`` holds the open tunnels."""

    def __init__(self, node: NodeServices, config: Tunnels) -> None:
        core = self._core = node[CoreService]
        self._node = node
        self._connections: set[IngressConnection] = set()
        self.overdue_streams: set[object] = set()
        """The streams for which a restart has already waited in vain."""
        requests = node.collaborators().peer_requests
        self.registry = TunnelRegistry(
            config,
            core.node_api,
            core.hub.wheel,
            iteration_end_scheduler(node.reactor),
            self._open_ingress,
            os.urandom,
            lambda: node.is_draining or node[AdmissionService].admission.draining.is_active,
            process=0 if requests is None else requests.node,
            on_change=self._tunnels_changed,
            has_migrated=lambda session: core.hub.sessions.get(session.id) is not session,
            check_not_revoked=lambda identity: node[AuthService].revocations.check(identity),
        )
        core.hooks.add(self.registry)

        self._sharing: TunnelSharing | None = None
        self._peers: PeerTunnels | None = None
        remote_carriers = None
        if requests is not None:
            self._sharing = TunnelSharing(node, self.registry, requests, self._open_tunnel)
            self._peers = self._sharing.peers
            remote_carriers = self._sharing.carriers
            requests.register(ASK_CLIENT, tuple[OpenTunnel, str], lambda content: self._ask_client(*content))
        core.provide(TunnelProcedures(self.registry, self._open_tunnel, remote_carriers))

    async def _open_tunnel(self, session: CarrierSession, number: int, request: TunnelRequest) -> TunnelGrant:
        if self._peers is None:
            return self.registry.open_authorized(session, number, request)
        return await self._peers.open(session, number, request)

    def _tunnels_changed(self) -> None:
        if self._peers is not None:
            self._peers.local_tunnels_changed()

    def reconfigure(self, config: Tunnels) -> None:
        """Apply new settings, possibly after ``close_all``."""
        self.registry.accounts.reconfigure(config, self._node.reactor.seconds())
        if self._peers is not None:
            self._peers.set_enabled(not self._node.is_draining)

    def tick(self) -> None:
        """Run the periodic checks."""
        self.registry.sweep(self._core.hub.unix_time())
        if self._sharing is not None:
            self._sharing.tick()

    def find_carrier(self, ticket: bytes) -> MuxTarget | None:
        """Return the carrier that ``ticket`` identifies, a proxy for it if it is in another process, or None."""
        carrier = self.registry.find_by_ticket(ticket)
        if carrier is None and self._sharing is not None:
            return self._sharing.forward_carrier(ticket)
        return carrier

    def describe(self, realm: str) -> list[TunnelShown]:
        """Describe the tunnels of ``realm``, or of all realms if it is empty."""
        endpoints = [
            endpoint for _, endpoint in sorted(self.registry.endpoints.items()) if realm in ("", endpoint.owner[0])
        ]
        return [_describe_tunnel(tunnel) for endpoint in endpoints for tunnel in endpoint.tunnels]

    async def request_tunnel(self, request: OpenTunnel, realm: str) -> str:
        """Ask the most recently connected client of ``request.user`` to open a tunnel.

        Clients with a carrier on this node are preferred. Return the tunnel's URL. May raise ``RelayError``.
        """
        url = await self._ask_client(request, realm)
        if url is not None:
            return url

        if self._sharing is not None and self._peers is not None and not request.node:
            for node in self._peers.nodes():
                with suppress(errors.NotFound):  # That node has no tunnels section.
                    remote_url: str | None = await self._sharing.requests.call(
                        node, ASK_CLIENT, (request, realm), str | None, REQUEST_TIMEOUT_S
                    )
                    if remote_url is not None:
                        return remote_url
        raise errors.NotFound(f"no client of {request.user} waits for tunnels here (relay expose --allow TARGET)")

    async def _ask_client(self, request: OpenTunnel, realm: str) -> str | None:
        """Return the URL of the new tunnel, or None if no suitable client has a carrier in this process."""
        sessions = [
            carrier.session for carrier in self.registry.mux_sessions.values() if carrier.owner == (realm, request.user)
        ]
        candidates = [session for session in sessions if session is not None and request.device in ("", session.device)]
        if not candidates:
            return None

        command = OpenTunnelCommand(
            TunnelRequest(kind=request.kind, name=request.tunnel, port=request.port), request.target
        )
        await self.registry.call(candidates[-1], f"{PREFIX}.asked", msgspec.json.encode(command))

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
            # A client whose session is on another node has not been disconnected.
            self.registry.push(session, f"{PREFIX}.draining", b"{}")
        if self._peers is not None:
            self._peers.set_enabled(False)

        # The streams' time has run alongside that of the calls, since the listeners closed.
        deadline = self._node.stop_deadline
        waited_s = max(0.0, deadline.elapsed_s - self._node.config.timing.unready_s)
        await deadline.wait_while("open tunnel streams", self._has_open_streams, self._config().drain_s - waited_s)
        if carriers:
            self.close_all("the node is stopping")
            await deferLater(reactor, POLL_S)

    def close_all(self, reason: str) -> None:
        """Close all multiplexed tunnel connections, and the endpoints for other nodes' tunnels."""
        if self._peers is not None:
            self._peers.set_enabled(False)
        for carrier in list(self.registry.mux_sessions.values()):
            carrier.close(reason)

    def open_streams(self) -> set[object]:
        """Return the streams that this process's tunnel connections carry now."""
        carriers = (carrier for carrier in self.registry.mux_sessions.values() if carrier.attached)
        return {stream for carrier in carriers for stream in carrier.mux.streams.values()}

    def _has_open_streams(self) -> bool:
        if self.open_streams() - self.overdue_streams:
            return True
        if self._sharing is not None and self._sharing.has_open_streams():
            return True
        return any(_has_timeout(connection) for connection in self._connections)

    def _config(self) -> Tunnels:
        return self.registry.accounts.config

    def _open_ingress(self, endpoint: TunnelEndpoint, ports: Iterable[int] | int) -> Ingress:
        if endpoint.request.kind == "http":
            ingress = self._http_ingress(endpoint)
        elif isinstance(ports, int):
            ingress = self._port_ingress(endpoint, ports)
        else:
            ingress = self._listen_on_free_port(endpoint, ports)
        user = endpoint.owner[1].partition("\0")[0] or "a client without a user"
        log.info("{user} has the tunnel {name} at {url}", user=user, name=endpoint.request.name, url=ingress.url)
        return ingress

    def _port_ingress(self, endpoint: TunnelEndpoint, port: int) -> Ingress:
        reactor = self._node.reactor
        wheel = self._core.hub.wheel
        if endpoint.request.kind == "udp":
            return UdpIngress(endpoint, port, reactor, wheel, self._config)
        return TcpIngress(endpoint, port, reactor, wheel, self._config, self._connections)

    def _listen_on_free_port(self, endpoint: TunnelEndpoint, ports: Iterable[int]) -> Ingress:
        kind = endpoint.request.kind
        used_ports = {other.ingress.port for other in self.registry.endpoints.values() if other.request.kind == kind}
        for port in ports:
            if port in used_ports:
                continue
            ingress = self._port_ingress(endpoint, port)
            try:
                ingress.listen()
                return ingress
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
