"""What no single setting can tell: settings that do not fit together, name what is not there, or would be unsafe.

Safe by default: an address that other machines reach is refused while anonymous sessions are let in, unless
``auth.allow_anonymous`` says that this is meant.

Authenticators and certificates are checked by making them as the node does, so that a file which cannot be read or a
key that does not fit is told before the start. Nothing is listened on, fetched or started.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, cast

from twisted.application.reactors import getReactorTypes
from twisted.internet.endpoints import clientFromString

from relay.config import Config, Http, Listener, Proxies, WebSocket
from relay.config.addresses import host_and_port
from relay.config.direct import turn_problems
from relay.config.grpc import INSTALLED as GRPC_INSTALLED
from relay.config.grpc import Grpc
from relay.config.loader.error_messages import nearest
from relay.config.proxy import Proxy
from relay.config.quic import Quic
from relay.config.udp import Udp
from relay.core.auth.chain import AuthenticatorChain, asks_anonymous, elsewhere
from relay.core.queues.registry import WEBHOOKS
from relay.core.queues.schedules import CronTimes
from relay.dialects.registry import (
    CABLE,
    GRPC,
    JANUS,
    MQTT,
    PROXY,
    RELAY,
    SIGNALING,
    conflicts,
    on_streams,
    on_websocket,
)
from relay.errors import BadName, ConfigError, Denied
from relay.node.checks.cluster import check_cluster, check_mesh, check_registry
from relay.node.compat.majula.check import check_majula
from relay.node.endpoints import endpoint
from relay.protocols.kcp.endpoint import cipher_for, options_of
from relay.protocols.quic.endpoint import check_package
from relay.protocols.tls import context_of
from relay.wire.names import check_name, check_pattern, refuse_own

OWN_PATHS: Final = ("/", "/healthz", "/readyz", "/metrics", "/relay.js", "/relay-queues.js")
"""Paths of the HTTP side that a WebSocket cannot have."""

WEBHOOK_SECRET_BYTES_MIN: Final = 16

_HTTP_URL: Final = re.compile(r"https?://[A-Za-z0-9._:\[\]-]+([/?][!-~]*)?")
_PLUGIN: Final = re.compile(r"[A-Za-z_][\w.]*:[A-Za-z_][\w.]*")


Place = tuple[str, str, str]
"""Kind, port and interface of an address."""


def check(config: Config) -> None:
    """Raise ``ConfigError`` for the first problem in ``config``, if there is one."""
    found = problems(config)
    if found:
        more = f" (and {len(found) - 1} more: relay config check lists them)" if len(found) > 1 else ""
        raise ConfigError(found[0] + more)


def problems(config: Config) -> list[str]:
    """One sentence for each thing that is wrong, the settings of listeners first; none: the node can start."""
    found: list[str] = []
    checks = (
        _listeners, _anonymous, _certificates, _authentication, _channels, _queues, _schedules, _webhooks,
        check_cluster, _redis, check_mesh, check_registry, _tracing, _numbers, _workers, _proxy, _others,
        _turn, _tunnels, _brokers, _due_cluster, check_majula,
    )  # fmt: skip
    for each in checks:
        found += each(config)
    return found


# --- listeners ----------------------------------------------------------------------------------------------------


def _listeners(config: Config) -> Iterator[str]:
    labels: dict[str, int] = {}
    places: dict[Place, int] = {}
    if not config.listeners:
        yield "listeners: at least one listener is needed"
    for index, listener in enumerate(config.listeners):
        path = f"listeners[{index}]"
        label = listener.label
        first = labels.setdefault(label, index)
        if first != index:
            yield f"{path}.name: {label!r} is the name of listeners[{first}] too"
        try:
            found = endpoint(listener.address)
        except ConfigError as error:
            yield f"{path}.address: {error}"
            continue
        if found.kind in ("tcp", "tcp6", "udp") and found.options["port"] != "0":
            place = (found.kind, found.options["port"], found.interface)
            first = places.setdefault(place, index)
            if first != index and found.kind == "udp":
                yield from _shared(config, index, first)
            elif first != index:
                yield f"{path}.address: {listener.address} is the address of listeners[{first}] too"
            elif not listener.reuse_port:
                yield from _covered(path, listener.address, place, places)
        if listener.reuse_port and found.kind not in ("tcp", "tcp6", "udp"):
            yield f"{path}.reuse_port: needs a tcp, tcp6 or udp address, not {listener.address}"
        if listener.transport != "stun" and (listener.transport == "stream") is (found.kind == "udp"):
            wanted = "udp:HOST:PORT" if found.kind != "udp" else "one for streams, such as tcp:8000"
            yield f"{path}.address: transport {listener.transport} needs {wanted}, the address is {listener.address}"
        yield from _spoken(listener, path)
        yield from _dialects(listener, path)
        yield from _carried(listener, path)
        yield from _signaling(listener, path)


def _both_versions() -> bool:
    """Whether a socket for IPv6 takes connections of IPv4, as Linux has it unless it is told otherwise."""
    try:
        return Path("/proc/sys/net/ipv6/bindv6only").read_text().strip() == "0"
    except OSError:
        return False


def _covered(path: str, address: str, mine: Place, places: dict[Place, int]) -> Iterator[str]:
    """A port on all addresses leaves none of them to another listener; ``tcp6`` has those of IPv4, too."""
    kind, port, interface = mine
    if {kind, *(each[0] for each in places)} >= {"tcp", "tcp6"} and not _both_versions():
        return
    for (other, its_port, its_interface), index in places.items():
        if its_port != port or "udp" in (kind, other) or (other, its_interface) == (kind, interface):
            continue
        if (other == "tcp6" and not its_interface) or (kind == "tcp6" and not interface):
            yield (
                f"{path}.address: {address} and listeners[{index}] are one port: tcp6:{port} also takes connections "
                "of IPv4. Keep that one, with the protocols of both"
            )
        elif kind == other and not (its_interface and interface):
            yield f"{path}.address: {address} and listeners[{index}] are one port: one of them is on all addresses"


def _shared(config: Config, index: int, first: int) -> Iterator[str]:
    """Listeners of different transports may have one UDP address, in a node of one process."""
    listener, before = config.listeners[index], config.listeners[:index]
    same = [each for each in before if each.address == listener.address]
    taken = f"listeners[{index}].address: {listener.address} is the address of listeners[{first}] too"
    if not same or any(each.transport == listener.transport for each in same):
        yield taken
    elif config.workers != 1:
        yield f"{taken}; transports can share a port only with workers: 1"
    elif any(each.label == listener.label for each in same):
        yield f"{taken}; give each of them a name"


def _is_own(path: str) -> bool:
    return path in OWN_PATHS or path.startswith("/api/")


def _spoken(listener: Listener, path: str) -> Iterator[str]:
    """What is spoken on a listener, and who may come."""
    if len(set(listener.protocols)) != len(listener.protocols):
        yield f"{path}.protocols: a protocol is given twice"
    if "websocket" not in listener.protocols:
        on_stream = {row.protocol for row in on_streams(listener.protocols)}
        for name in sorted({row.protocol for row in on_websocket(listener.protocols)} - on_stream - {RELAY}):
            yield f"{path}.protocols: {name} needs WebSocket: add websocket"
    for one, other in conflicts(listener.protocols):
        yield (f"{path}.protocols: relay cannot tell {one} from {other}; each of them needs a listener of its own")
    if listener.websocket != WebSocket() and "websocket" not in listener.protocols:
        yield f"{path}.websocket: has no effect without websocket in {path}.protocols"
    if GRPC in listener.protocols and not GRPC_INSTALLED:
        yield f"{path}.protocols: grpc needs h2 and protobuf: pip install 'relay-messaging[grpc]'"
    if listener.grpc != Grpc() and GRPC not in listener.protocols:
        yield f"{path}.grpc: has no effect without grpc in {path}.protocols"
    if listener.http != Http() and not {"http", PROXY} & set(listener.protocols):
        yield f"{path}.http: has no effect without http in {path}.protocols"
    if listener.http.files and not Path(listener.http.files).is_dir():
        yield f"{path}.http.files: there is no directory {listener.http.files}"
    if {"http", "websocket"} <= set(listener.protocols) and _is_own(listener.websocket.path):
        yield f"{path}.websocket.path: {listener.websocket.path} is used by http; choose another path, such as /ws"
    if listener.secure is not None and listener.tls is not None:
        yield f"{path}.secure: the listener has tls already; use one of the two"
    if listener.secure is not None and "relay" not in listener.protocols:
        yield f"{path}.secure: needs relay's stream protocol, which is not in {path}.protocols"
    try:
        check_name(listener.realm)
    except BadName as error:
        yield f"{path}.realm: {error}"
    if listener.proxies != Proxies() and not {"http", "websocket", GRPC, PROXY} & set(listener.protocols):
        yield f"{path}.proxies: has no effect without http, websocket or grpc in {path}.protocols; see proxy_protocol"
    networks = {"allow": listener.allow, "deny": listener.deny, "proxies.trusted": listener.proxies.trusted}
    for name, found in networks.items():
        for index, network in enumerate(found):
            try:
                ipaddress.ip_network(network, strict=False)
            except ValueError:
                yield f"{path}.{name}[{index}]: expected a network such as 10.0.0.0/8 or ::1/128, got {network!r}"


def _dialects(listener: Listener, path: str) -> Iterator[str]:
    """The sections of those protocols that a listener has to name."""
    plain = Listener(address=listener.address)
    for name in ("due", "teleport", CABLE, "fabrica", JANUS):
        if getattr(listener, name) != getattr(plain, name) and name not in listener.protocols:
            yield f"{path}.{name}: has no effect without {name} in {path}.protocols"
    for key, values in (
        ("due.routes: a route", [each.route for each in listener.due.routes]),
        ("due.routes: a name", [each.name for each in listener.due.routes]),
        ("cable.kinds: a kind", [each.kind for each in listener.cable.kinds]),
    ):
        if len(set(values)) < len(values):
            yield f"{path}.{key} is given twice"
    if JANUS in listener.protocols and listener.janus.encrypted:
        from relay.dialects.fabrica.keys import keys_of

        yield from _raised(f"{path}.janus", keys_of, listener.janus)


def _signaling(listener: Listener, path: str) -> Iterator[str]:
    """Majula's signaling server."""
    if SIGNALING not in listener.protocols:
        if listener.majula_signaling != Listener(address=listener.address).majula_signaling:
            yield f"{path}.majula_signaling: has no effect without {SIGNALING} in {path}.protocols"
    elif "http" not in listener.protocols and not listener.address.startswith("udp:"):
        yield f"{path}.protocols: {SIGNALING} needs HTTP: add http"
    elif "websocket" in listener.protocols and listener.websocket.path == "/ws":
        yield f"{path}.websocket.path: /ws is used by {SIGNALING}; choose another path, or remove websocket"


def _carried(listener: Listener, path: str) -> Iterator[str]:
    """What datagrams carry, and what they need."""
    carrier = listener.transport
    if carrier != "kcp" and listener.kcp is not None:
        yield f"{path}.kcp: has no effect without {path}.transport: kcp"
    if carrier != "udp" and listener.udp != Udp():
        yield f"{path}.udp: has no effect without {path}.transport: udp"
    if carrier != "quic" and listener.quic != Quic():
        yield f"{path}.quic: has no effect without {path}.transport: quic"
    if carrier == "stream" or (carrier == "stun" and not listener.address.startswith("udp:")):
        return
    if carrier == "kcp":
        yield from _kcp(listener, path)
    carried = {row.protocol for row in on_streams(listener.protocols)} if carrier == "kcp" else {RELAY}
    if carrier == "quic":
        carried.add(MQTT)
    if listener.protocols == (CABLE,) and carrier != "stun":
        carried.add(CABLE)
    if carrier == "stun":
        carried.add(SIGNALING)
    for name in listener.protocols:
        if name not in carried:
            yield f"{path}.protocols: {carrier} does not carry {name}"
    if carrier == "quic":
        yield from _quic(listener, path)
    elif listener.tls is not None:
        yield f"{path}.tls: works for streams only; {carrier} has encryption of its own"
    if listener.proxy_protocol:
        yield f"{path}.proxy_protocol: works for streams only"


def _kcp(listener: Listener, path: str) -> Iterator[str]:
    if listener.secure is not None:
        yield f"{path}.secure: kcp has ciphers of its own"
    if listener.kcp is None:
        yield f"{path}.kcp: transport kcp needs this section, with a key or a cipher that has none"
    else:
        yield from _raised(f"{path}.kcp", options_of, listener.kcp)
        yield from _raised(f"{path}.kcp", cipher_for, listener.kcp)


def _quic(listener: Listener, path: str) -> Iterator[str]:
    yield from _raised(f"{path}.transport", check_package)
    if listener.tls is None:
        yield f"{path}.tls: transport quic needs this section, with a certificate"
    elif listener.tls.directory:
        yield f"{path}.tls.directory: QUIC has one certificate; remove this setting"
    elif listener.tls.plain:
        yield f"{path}.tls.plain: QUIC always uses TLS; remove this setting"


def _turn(config: Config) -> Iterator[str]:
    if config.direct.turn is not None:
        yield from turn_problems(config.direct.turn)
        if all(each.transport != "stun" for each in config.listeners):
            yield "direct.turn: has no effect without a listener with transport: stun"


def _anonymous(config: Config) -> Iterator[str]:
    """Safe by default."""
    auth = config.auth
    if auth.allow_anonymous or not asks_anonymous(auth, not elsewhere(config)):
        return
    for index, listener in enumerate(config.listeners):
        try:
            found = endpoint(listener.address)
        except ConfigError:
            continue  # _listeners tells it
        if not found.local and listener.protocols not in ((PROXY,), ("majula",)) and listener.transport != "stun":
            yield (
                f"listeners[{index}].address: other machines can reach {listener.address}, and anonymous sessions are "
                "allowed. Listen on 127.0.0.1, set auth.anonymous.enabled: false, or confirm it with "
                "auth.allow_anonymous: true"
            )


def _certificates(config: Config) -> Iterator[str]:
    for index, listener in enumerate(config.listeners):
        if listener.tls is not None:
            yield from _raised(f"listeners[{index}].tls", context_of, listener.tls)


def _raised(path: str, make: Callable[..., object], *arguments: object) -> Iterator[str]:
    try:
        make(*arguments)
    except ConfigError as error:
        yield f"{path}: {error}" if path else str(error)


# --- sessions and channels ----------------------------------------------------------------------------------------


def _authentication(config: Config) -> Iterator[str]:
    nothing: Any = object()  # Any: reactor, HTTP client and threads, none of which is used before somebody comes
    yield from _raised("", AuthenticatorChain, config.auth, nothing, nothing, nothing, (), lambda: 0.0)


def _channels(config: Config) -> Iterator[str]:
    for index, rule in enumerate(config.channels):
        try:
            check_pattern(rule.pattern)
        except BadName as error:
            yield f"channels[{index}].pattern: {error}"


def _queues(config: Config) -> Iterator[str]:
    named = [(f"pushes[{index}].pattern", rule.pattern, check_pattern) for index, rule in enumerate(config.pushes)]
    for index, queue in enumerate(config.queues):
        path = f"queues[{index}]"
        named.append((f"{path}.pattern", queue.pattern, check_pattern))
        if queue.dead_letter:
            named.append((f"{path}.dead_letter", queue.dead_letter, check_name))
        for least, most in (("lease_s", "lease_s_max"), ("backoff_s_min", "backoff_s_max")):
            if getattr(queue, least) > getattr(queue, most):
                yield f"{path}.{least}: {getattr(queue, least)} is more than {most}, which is {getattr(queue, most)}"
    for setting, name, check_ in named:
        try:
            check_(name)
        except BadName as error:
            yield f"{setting}: {error}"


def _schedules(config: Config) -> Iterator[str]:
    first: dict[str, int] = {}
    for index, schedule in enumerate(config.schedules):
        path = f"schedules[{index}]"
        if first.setdefault(schedule.name, index) != index:
            yield f"{path}.name: {schedule.name!r} is the name of schedules[{first[schedule.name]}] too"
        try:
            check_name(schedule.queue)
            refuse_own(schedule.queue)
        except (BadName, Denied) as error:
            yield f"{path}.queue: {error}"
        try:
            CronTimes(schedule.cron, schedule.timezone)
        except ConfigError as error:
            yield f"{path}.{error}"


def _webhooks(config: Config) -> Iterator[str]:
    first: dict[str, int] = {}
    for index, webhook in enumerate(config.webhooks):
        path = f"webhooks[{index}]"
        if first.setdefault(webhook.name, index) != index:
            yield f"{path}.name: {webhook.name!r} is the name of webhooks[{first[webhook.name]}] too"
        if not _HTTP_URL.fullmatch(webhook.url):
            yield f"{path}.url: {_no_url(webhook.url)}"
        if isinstance(webhook.secret, str) and len(webhook.secret.encode()) < WEBHOOK_SECRET_BYTES_MIN:
            yield f"{path}.secret: expected at least {WEBHOOK_SECRET_BYTES_MIN} bytes"
        if webhook.retry_s_min > webhook.retry_s_max:
            yield f"{path}.retry_s_min: {webhook.retry_s_min} is more than retry_s_max, which is {webhook.retry_s_max}"
        named = [("name", WEBHOOKS + webhook.name, check_name), ("realm", webhook.realm, check_name)]
        named += [(f"channels[{number}]", each, check_pattern) for number, each in enumerate(webhook.channels)]
        for setting, name, check_ in named:
            try:
                check_(name)
            except BadName as error:
                yield f"{path}.{setting}: {error}"


def _no_url(url: str) -> str:
    """What is wrong with an address. One with a password is not repeated: this comes into logs."""
    if "@" in url:
        return "expected an http:// or https:// URL without user and password"
    return f"expected an http:// or https:// URL, got {url!r}"


def _tracing(config: Config) -> Iterator[str]:
    tracing = config.tracing
    if tracing is None:
        return
    if not _HTTP_URL.fullmatch(tracing.url):
        yield f"tracing.url: {_no_url(tracing.url)}"
    if find_spec("opentelemetry") is None or find_spec("opentelemetry.exporter.otlp.proto.http") is None:
        yield "tracing: the SDK of OpenTelemetry is not installed: pip install 'relay-messaging[otel]'"


def _redis(config: Config) -> Iterator[str]:
    """Nodes meet in a Redis or in a cluster of their own."""
    redis, linked = config.redis, config.cluster or config.mesh
    if redis is None or linked is not None:
        for index, rule in enumerate(config.channels):
            if rule.history is not None and rule.history.kind == "redis":
                yield f"channels[{index}].history.kind: redis needs the section redis, and neither cluster nor mesh"
    if redis is None:
        return
    if linked is not None and redis.users is None:
        yield (
            "redis: with the section cluster or mesh, nodes exchange messages by links of their own; "
            "without redis.users it has no use"
        )
    if find_spec("txredisapi") is None or find_spec("hiredis") is None:
        yield "redis: txredisapi and hiredis are not installed: pip install 'relay-messaging[redis]'"
    if redis.username and not redis.password:
        yield "redis.password: redis.username needs a password"
    try:
        clientFromString(cast(Any, None), redis.address)  # only its syntax is looked at: no reactor is needed
    except (ValueError, TypeError, KeyError, IndexError, OSError) as error:
        yield f"redis.address: expected a client endpoint such as tcp:10.0.0.5:6379: {error}"
    for index, sentinel in enumerate(redis.sentinels):
        try:
            host_and_port(sentinel)
        except ValueError as error:
            yield f"redis.sentinels[{index}]: {error}"


def _brokers(config: Config) -> Iterator[str]:
    if config.bridges or config.bus is not None:
        from relay.node.checks import brokers  # for nodes that have one

        yield from brokers.problems(config)


def _numbers(config: Config) -> Iterator[str]:
    """Pairs of which one bounds the other."""
    limits, timing = config.limits, config.timing
    for low, high, lower, higher in (
        (timing.heartbeat_s_min, timing.heartbeat_s, "timing.heartbeat_s_min", "timing.heartbeat_s"),
        (timing.resume_ack_bytes, timing.resume_bytes_max, "timing.resume_ack_bytes", "timing.resume_bytes_max"),
        (limits.deadline_s_default, limits.deadline_s_max, "limits.deadline_s_default", "limits.deadline_s_max"),
        (limits.metadata_bytes_max, limits.frame_bytes_max, "limits.metadata_bytes_max", "limits.frame_bytes_max"),
    ):
        if low > high:
            yield f"{lower}: {low} is more than {higher}, which is {high}"


def _workers(config: Config) -> Iterator[str]:
    if config.workers != 1:
        from relay.node.workers import identity as place

        yield from place.problems(config)
        if config.files is not None:
            yield "files: the store of files belongs to one process; use workers: 1, or a node of its own for files"


def _proxy(config: Config) -> Iterator[str]:
    if config.proxy != Proxy():
        from relay.nat.proxy import validation

        yield from (f"proxy.{each}" for each in validation.of_section(config.proxy))


def _due_cluster(config: Config) -> Iterator[str]:
    if config.due_cluster is not None:
        from relay.node.compat.due import check

        yield from (f"due_cluster{each}" for each in check.problems(config, config.due_cluster))


def _tunnels(config: Config) -> Iterator[str]:
    if config.tunnels is not None:
        from relay.node.nat.tunnels import check

        yield from check.problems(config, config.tunnels)


def _others(config: Config) -> Iterator[str]:
    if config.reactor not in ("auto", "uv"):
        known = {"auto", "uv", *(each.shortName for each in getReactorTypes())}
        if config.reactor not in known:
            yield f"reactor: there is no reactor {config.reactor!r}{nearest(config.reactor, known)}"
    for index, plugin in enumerate(config.handlers.plugins):
        if not _PLUGIN.fullmatch(plugin):
            yield f"handlers.plugins[{index}]: expected module:attribute, got {plugin!r}"
