"""Checks the ``listeners`` section: addresses, protocols, transports and certificates."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from relay.compat.registry import BUILTIN_INTEGRATIONS
from relay.config import Config, Http, Listener, Proxies, WebSocket
from relay.config.direct import turn_problems
from relay.config.grpc import INSTALLED as GRPC_INSTALLED
from relay.config.grpc import Grpc
from relay.config.listener import EXTERNAL
from relay.config.quic import Quic
from relay.config.udp import Udp
from relay.dialects.registry import ADMIN, GRPC, MQTT, PROXY, RELAY, conflicts, on_streams, on_websocket
from relay.errors import BadName, ConfigError
from relay.node.checks.common import MissingResource, errors_from, has_duplicates
from relay.node.endpoints import parse_endpoint
from relay.protocols.listener import UNIX_KINDS
from relay.protocols.tls import context_of
from relay.util.extras import install_hint
from relay.wire.names import check_name

BUILTIN_PATHS: Final = ("/healthz", "/readyz", "/metrics", "/relay.js", "/relay-queues.js")
"""The paths that the HTTP server itself uses. They cannot be used as the WebSocket path."""


class BindAddress(NamedTuple):
    """What a listener binds. ``kind`` is the endpoint type, and an empty ``interface`` stands for all of them."""

    kind: str
    port: str
    interface: str


def check_listeners(config: Config) -> Iterator[str]:
    """Check each listener's settings, and that no two listeners have the same name or address."""
    index_by_label: dict[str, int] = {}
    index_by_address: dict[BindAddress, int] = {}
    if not config.listeners:
        yield "listeners: at least one listener is needed"

    for index, listener in enumerate(config.listeners):
        path = f"listeners[{index}]"
        label = listener.label
        first_index = index_by_label.setdefault(label, index)
        if first_index != index:
            yield f"{path}.name: {label!r} is the name of listeners[{first_index}] too"

        try:
            address = parse_endpoint(listener.address)
        except ConfigError as error:
            yield f"{path}.address: {error}"
            continue
        if address.kind in ("tcp", "tcp6", "udp") and address.options["port"] != "0":
            bind_address = BindAddress(address.kind, address.options["port"], address.interface)
            first_index = index_by_address.setdefault(bind_address, index)
            if first_index != index and address.kind == "udp":
                yield from _check_shared_udp(config, index, first_index)
            elif first_index != index:
                yield f"{path}.address: {listener.address} is the address of listeners[{first_index}] too"
            elif not listener.reuse_port:
                yield from _check_port_overlap(path, listener.address, bind_address, index_by_address)

        yield from _check_address_kind(listener, path, address.kind)
        yield from _check_protocols(listener, path)
        yield from _check_http(listener, path)
        yield from _check_access(listener, path)
        for integration in BUILTIN_INTEGRATIONS:
            yield from integration.check_listener(listener, path)
        yield from _check_datagram_transport(listener, path)


def check_certificates(config: Config) -> Iterator[str]:
    """Load each certificate as the node would, to report unreadable files and mismatched keys before start-up."""
    for index, listener in enumerate(config.listeners):
        if listener.tls is not None:
            yield from map(MissingResource, errors_from(f"listeners[{index}].tls", context_of, listener.tls))


def check_turn(config: Config) -> Iterator[str]:
    """Check ``direct.turn``, which needs a STUN listener, and the credentials of external TURN servers."""
    for index, server in enumerate(config.direct.turn_servers):
        if bool(server.secret) == bool(server.username) or bool(server.username) != bool(server.password):
            yield f"direct.turn_servers[{index}]: set either secret, or username and password"
    if config.direct.turn is not None:
        yield from turn_problems(config.direct.turn)
        if all(listener.transport != "stun" for listener in config.listeners):
            yield "direct.turn: has no effect without a listener with transport: stun"


def _check_address_kind(listener: Listener, path: str, kind: str) -> Iterator[str]:
    """Check that the type of the listener's address suits its transport and options."""
    if listener.reuse_port and kind not in ("tcp", "tcp6", "udp"):
        yield f"{path}.reuse_port: needs a tcp, tcp6 or udp address, not {listener.address}"

    if listener.socket is not None and (kind == "udp" or listener.transport not in ("stream", "stun")):
        yield f"{path}.socket: is for TCP and Unix sockets, not {listener.address}; remove it"
    elif listener.socket is not None and listener.socket.has_keepalive and kind in UNIX_KINDS:
        yield f"{path}.socket: keep-alive is for TCP, not {listener.address}; remove those settings"

    needs_udp = listener.transport != "stream"
    if listener.transport == "stun":
        if kind == EXTERNAL:
            yield f"{path}.address: transport stun cannot be external; give it an address"
    elif kind != EXTERNAL and needs_udp != (kind == "udp"):
        expected = "udp:HOST:PORT" if needs_udp else "one for streams, such as tcp:8000"
        yield f"{path}.address: transport {listener.transport} needs {expected}, the address is {listener.address}"


def _is_dual_stack() -> bool:
    """Return whether IPv6 sockets also accept IPv4 connections, which is the default on Linux."""
    try:
        return Path("/proc/sys/net/ipv6/bindv6only").read_text("ascii").strip() == "0"
    except OSError:
        return False


def _check_port_overlap(
    path: str, address: str, bind_address: BindAddress, index_by_address: dict[BindAddress, int]
) -> Iterator[str]:
    """Report listeners that conflict because they have the same port and one of them binds all interfaces.

    A ``tcp6`` listener on all interfaces also binds the IPv4 addresses.
    """
    kind, port, interface = bind_address
    for (other_kind, other_port, other_interface), index in index_by_address.items():
        if other_port != port or "udp" in (kind, other_kind) or (other_kind, other_interface) == (kind, interface):
            continue
        if kind != other_kind and not _is_dual_stack():
            continue
        if (other_kind == "tcp6" and not other_interface) or (kind == "tcp6" and not interface):
            yield (
                f"{path}.address: {address} and listeners[{index}] conflict: tcp6:{port} also accepts IPv4 "
                "connections. Keep that listener, with the protocols of both"
            )
        elif kind == other_kind and not (other_interface and interface):
            yield f"{path}.address: {address} and listeners[{index}] conflict: one of them binds all interfaces"


def _check_shared_udp(config: Config, index: int, first_index: int) -> Iterator[str]:
    """Check listeners that share a UDP address.

    Sharing is allowed only if they use different transports and the node runs as a single process.
    """
    listener = config.listeners[index]
    earlier = config.listeners[:index]
    same_address = [other for other in earlier if other.address == listener.address]
    conflict = f"listeners[{index}].address: {listener.address} is the address of listeners[{first_index}] too"
    if not same_address or any(other.transport == listener.transport for other in same_address):
        yield conflict
    elif config.workers != 1:
        yield f"{conflict}; transports can share a port only with workers: 1"
    elif any(other.label == listener.label for other in same_address):
        yield f"{conflict}; give each of them a name"


def _is_builtin_path(path: str) -> bool:
    return path in BUILTIN_PATHS or path.startswith("/api/")


def _check_protocols(listener: Listener, path: str) -> Iterator[str]:
    """Check that a listener's protocols can be combined, and that their sections have an effect."""
    if has_duplicates(listener.protocols):
        yield f"{path}.protocols: a protocol is given twice"
    if "websocket" not in listener.protocols:
        stream_protocols = {spec.protocol for spec in on_streams(listener.protocols)}
        websocket_protocols = {spec.protocol for spec in on_websocket(listener.protocols)}
        for name in sorted(websocket_protocols - stream_protocols - {RELAY}):
            yield f"{path}.protocols: {name} needs WebSocket: add websocket"
    for first, other in conflicts(listener.protocols):
        yield (f"{path}.protocols: relay cannot distinguish {first} from {other}; use a separate listener for each")

    if listener.websocket != WebSocket() and "websocket" not in listener.protocols:
        yield f"{path}.websocket: has no effect without websocket in {path}.protocols"
    if GRPC in listener.protocols and not GRPC_INSTALLED:
        yield MissingResource(f"{path}.protocols: grpc needs h2 and protobuf; {install_hint('grpc')}")
    if listener.grpc != Grpc() and GRPC not in listener.protocols:
        yield f"{path}.grpc: has no effect without grpc in {path}.protocols"


def _check_http(listener: Listener, path: str) -> Iterator[str]:
    if listener.http != Http() and not {"http", ADMIN, PROXY} & set(listener.protocols):
        yield f"{path}.http: has no effect without http in {path}.protocols"
    if listener.http.files and not Path(listener.http.files).is_dir():
        yield MissingResource(f"{path}.http.files: there is no directory {listener.http.files}")
    for mount in listener.http.directories:
        if not Path(mount.directory).is_dir():
            yield MissingResource(f"{path}.http.directories: there is no directory {mount.directory}")
        if _is_builtin_path(mount.path):
            yield f"{path}.http.directories: {mount.path} is used by relay; choose another path"
    if {"http", "websocket"} <= set(listener.protocols) and _is_builtin_path(listener.websocket.path):
        yield f"{path}.websocket.path: {listener.websocket.path} is used by http; choose another path, such as /ws"
    if listener.proxies != Proxies() and not {"http", "websocket", ADMIN, GRPC, PROXY} & set(listener.protocols):
        yield f"{path}.proxies: has no effect without http, websocket or grpc in {path}.protocols; see proxy_protocol"
    if listener.http.demo and not listener.http.page:
        yield f"{path}.http.demo: the demo app needs the browser client; remove {path}.http.page"
    if listener.http.metrics_networks and listener.http.metrics != "local":
        yield f"{path}.http.metrics_networks: has no effect with metrics: {listener.http.metrics}; use metrics: local"
    if (listener.http.files or listener.http.directories) and ADMIN in listener.protocols:
        yield f"{path}.http.files: an admin listener serves no files; use a listener with http"


def _check_access(listener: Listener, path: str) -> Iterator[str]:
    """Check a listener's secure channel, its realm and its lists of networks."""
    if listener.secure is not None and listener.tls is not None:
        yield f"{path}.secure: the listener has tls already; use one of the two"
    if listener.secure is not None and "relay" not in listener.protocols:
        yield f"{path}.secure: needs relay's stream protocol, which is not in {path}.protocols"

    try:
        check_name(listener.realm)
    except BadName as error:
        yield f"{path}.realm: {error}"

    networks_by_setting = {
        "allow": listener.allow,
        "deny": listener.deny,
        "proxies.trusted": listener.proxies.trusted,
        "http.metrics_networks": listener.http.metrics_networks,
    }
    for name, networks in networks_by_setting.items():
        for index, network in enumerate(networks):
            try:
                ipaddress.ip_network(network, strict=False)
            except ValueError:
                yield f"{path}.{name}[{index}]: expected a network such as 10.0.0.0/8 or ::1/128, got {network!r}"


def _check_datagram_transport(listener: Listener, path: str) -> Iterator[str]:
    """Check that a datagram transport supports the listener's protocols and has the settings it needs."""
    transport = listener.transport
    if transport != "kcp" and listener.kcp is not None:
        yield f"{path}.kcp: has no effect without {path}.transport: kcp"
    if transport != "udp" and listener.udp != Udp():
        yield f"{path}.udp: has no effect without {path}.transport: udp"
    if transport != "quic" and listener.quic != Quic():
        yield f"{path}.quic: has no effect without {path}.transport: quic"
    if transport == "stream" or (transport == "stun" and not listener.address.startswith("udp:")):
        return

    supported = {RELAY}
    if transport == "kcp":
        yield from _check_kcp(listener, path)
        supported = {spec.protocol for spec in on_streams(listener.protocols)}
    elif transport == "quic":
        supported.add(MQTT)
    for integration in BUILTIN_INTEGRATIONS:
        supported.update(integration.datagram_protocols(listener))
    for name in listener.protocols:
        if name not in supported:
            yield f"{path}.protocols: {transport} does not carry {name}"

    if transport == "quic":
        yield from _check_quic(listener, path)
    elif listener.tls is not None:
        yield f"{path}.tls: works for streams only; {transport} has encryption of its own"
    if listener.proxy_protocol:
        yield f"{path}.proxy_protocol: works for streams only"


def _check_kcp(listener: Listener, path: str) -> Iterator[str]:
    from relay.protocols.kcp.endpoint import cipher_for, options_of

    if listener.secure is not None:
        yield f"{path}.secure: kcp has its own encryption; use kcp.cipher instead"
    if listener.kcp is None:
        yield f"{path}.kcp: transport kcp needs this section, with a key or a keyless cipher"
    else:
        yield from errors_from(f"{path}.kcp", options_of, listener.kcp)
        yield from errors_from(f"{path}.kcp", cipher_for, listener.kcp)


def _check_quic(listener: Listener, path: str) -> Iterator[str]:
    from relay.protocols.quic.endpoint import check_package

    yield from map(MissingResource, errors_from(f"{path}.transport", check_package))
    if listener.tls is None:
        yield f"{path}.tls: transport quic needs this section, with a certificate"
    elif listener.tls.directory:
        yield f"{path}.tls.directory: QUIC has one certificate; remove this setting"
    elif listener.tls.plain:
        yield f"{path}.tls.plain: QUIC always uses TLS; remove this setting"
