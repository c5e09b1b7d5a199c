"""Runs the tunnel registry and opens an ingress for each tunnel.

An ingress is where external clients connect: a TCP port, a UDP port or a route in the reverse proxy.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable
from typing import Final

import msgspec
from twisted.internet.task import deferLater
from twisted.logger import Logger

from relay import errors
from relay.admin.schema.tunnels import OpenTunnel, TunnelShown
from relay.config import Config
from relay.config.tunnels import Tunnels
from relay.dialects.registry import PROXY
from relay.nat.tunnels.endpoints import INBOUND, OUTBOUND, Ingress, Tunnel, TunnelEndpoint
from relay.nat.tunnels.procedures import TunnelProcedures
from relay.nat.tunnels.registry import TunnelRegistry
from relay.node.admission import AdmissionService
from relay.node.core import CoreService
from relay.node.endpoints import endpoint
from relay.node.nat.proxy.service import ProxyService
from relay.node.nat.tunnels.tcp import IngressConnection, TcpIngress
from relay.node.nat.tunnels.udp import UdpIngress
from relay.node.service import NodeServices
from relay.protocols.listener import describe_bind_error
from relay.util.iteration_end import at_turn_end
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.tunnels.messages import PREFIX, OpenTunnelCommand, TunnelRequest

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
            core.access,
            core.hub.wheel,
            at_turn_end(node.reactor),
            self._open_ingress,
            os.urandom,
            lambda: node.draining or node[AdmissionService].gate.draining.on,
        )
        core.hooks.add(self.registry)
        core.provide(TunnelProcedures(self.registry))

    def describe(self, realm: str) -> list[TunnelShown]:
        """Describe the tunnels of ``realm``, or of all realms if it is empty."""
        names = [each for _, each in sorted(self.registry.names.items()) if realm in ("", each.owner[0])]
        return [_describe_tunnel(tunnel) for name in names for tunnel in name.tunnels]

    async def request_tunnel(self, request: OpenTunnel, realm: str) -> str:
        """Ask the most recently connected client of ``request.user`` to open a tunnel.

        Return the tunnel's URL. May raise ``RelayError``.
        """
        sessions = [each.session for each in self.registry.mux_sessions.values() if each.owner == (realm, request.user)]
        found = [each for each in sessions if each is not None and request.device in ("", each.device)]
        if not found:
            raise errors.NotFound(f"no client of {request.user} waits for tunnels here (relay expose --allow TARGET)")
        command = OpenTunnelCommand(
            TunnelRequest(kind=request.kind, name=request.tunnel, port=request.port), request.target
        )
        message = Message(kinds.PULL, f"{PREFIX}.asked", msgspec.json.encode(command), kinds.JSON)
        await self._core.access.pull_session(found[-1], message, None)
        name = self.registry.names.get(request.tunnel)
        if name is None:
            raise errors.Refused("the client accepted the request but did not open the tunnel")
        return name.ingress.url

    async def drain(self) -> None:
        """Release all tunnel names, and wait up to ``drain_s`` for open streams to finish."""
        reactor, carriers = self._node.reactor, self.registry.mux_sessions
        for session in [each.session for each in carriers.values() if each.session is not None]:
            self.registry.session_ended(session, "")
        until = reactor.seconds() + self._config().drain_s
        while reactor.seconds() < until and (
            any(each.mux.streams and each.attached for each in carriers.values())
            or any(map(_has_timeout, self._connections))
        ):
            await deferLater(reactor, POLL_S)
        if carriers:
            self.end("the node is stopping")
            await deferLater(reactor, POLL_S)

    def end(self, why: str) -> None:
        """Close all multiplexed tunnel connections."""
        for carrier in list(self.registry.mux_sessions.values()):
            carrier.close(why)

    def _config(self) -> Tunnels:
        return self.registry.accounts.config

    def _open_ingress(self, name: TunnelEndpoint, ports: Iterable[int]) -> Ingress:
        ingress = self._http_ingress(name) if name.request.kind == "http" else self._port_ingress(name, ports)
        user = name.owner[1].partition("\0")[0] or "a client without a user"
        log.info("{user} has the tunnel {name} at {url}", user=user, name=name.request.name, url=ingress.url)
        return ingress

    def _port_ingress(self, name: TunnelEndpoint, ports: Iterable[int]) -> Ingress:
        kind, reactor, wheel = name.request.kind, self._node.reactor, self._core.hub.wheel
        used_ports = {each.ingress.port for each in self.registry.names.values() if each.request.kind == kind}
        for port in (each for each in ports if each not in used_ports):
            try:
                if kind == "udp":
                    return UdpIngress(name, port, reactor, wheel, self._config)
                return TcpIngress(name, port, reactor, wheel, self._config, self._connections)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise errors.Refused(
                        f"the node cannot listen on port {port}: {describe_bind_error(error)}"
                    ) from None
        if name.request.port:
            raise errors.Conflict(f"port {name.request.port} is in use; choose another, or leave it to the node")
        raise errors.Conflict("all of this user's ports are in use (ports of its quota)")

    def _http_ingress(self, name: TunnelEndpoint) -> Ingress:
        from relay.nat.tunnels.http_ingress import HttpIngress  # loads the proxy

        base = _base(self._node.config)
        return HttpIngress(name, self._node[ProxyService].proxy, base, at_turn_end(self._node.reactor), self._config())


def _base(config: Config) -> str:
    """Return a template for the proxy's URL, with ``{}`` in place of the host.

    A TLS listener is preferred. Raise ``Unsupported`` if the proxy has no suitable listener.
    """
    if config.proxy.driver != "builtin":
        addresses = [("http", config.proxy.outside.listen.rpartition(":")[2])]
    else:
        serving = sorted((each for each in config.listeners if PROXY in each.protocols), key=lambda each: not each.tls)
        addresses = [
            ("https" if each.tls else "http", endpoint(each.address).options.get("port", "")) for each in serving
        ]
    if not addresses:
        raise errors.Unsupported("HTTP tunnels need a listener with `protocols: [proxy]`, and this node has none")
    scheme, port = addresses[0]
    default_port = not port or (scheme, port) in (("http", "80"), ("https", "443"))
    return f"{scheme}://{{}}" if default_port else f"{scheme}://{{}}:{port}"


def _has_timeout(connection: IngressConnection) -> bool:
    """Return whether a timeout is pending on the connection, for example while it flushes its last bytes."""
    return connection.bucket is not None


def _describe_tunnel(tunnel: Tunnel) -> TunnelShown:
    name, carrier = tunnel.name, tunnel.mux_session
    return TunnelShown(
        tunnel=name.request.name,
        url=name.ingress.url,
        user=carrier.identity.user,
        target=tunnel.request.target,
        state="away" if not carrier.attached else "up" if tunnel.healthy else "down",
        streams=tunnel.streams,
        opened=tunnel.opened,
        refused=tunnel.refused + (name.refused if tunnel is name.tunnels[0] else 0),
        bytes_in=tunnel.bytes[INBOUND],
        bytes_out=tunnel.bytes[OUTBOUND],
        round_trip_ms=round(carrier.mux.round_trip_s * 1000, 1),
        realm=name.owner[0],
    )
