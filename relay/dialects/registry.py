"""The registry of supported wire protocols, with one ``DialectSpec`` per protocol and encoding.

Each part of the server uses different fields of a spec:

    listeners        ``protocol`` is the name to list in a listener's ``protocols`` setting
    detection        ``first`` holds the initial bytes that identify a stream (``relay.protocols.sniff``)
    WebSocket        ``subprotocols`` selects the spec; if the client offers none, ``path`` and ``queries`` do
    metrics, logs    ``name``
    core             ``stream`` and ``messages`` create the protocol object (``relay.wire.contracts.Dialect``)

The protocols of the systems in ``relay.compat`` are declared by their integrations. A protocol's module is imported by
the first connection that uses it. See ``relay.dialects.base`` and ``docs/internals/dialects.md`` for the interface.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import combinations
from typing import TYPE_CHECKING, Final

from relay.compat.registry import BUILTIN_INTEGRATIONS
from relay.dialects.spec import ANY as ANY
from relay.dialects.spec import DialectSpec as DialectSpec
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.dialects.base import ListenerSettings, PersistentSessionState
    from relay.wire.contracts import BoundedDialect

TRANSPORTS: Final = ("http", "websocket")
"""Transports that a listener's ``protocols`` may list in addition to the registered protocols."""
ADMIN: Final = "admin"
"""The protocol name for HTTP connections that may use only the admin interface."""
GRPC: Final = "grpc"
"""The transport for gRPC sessions and the gRPC API, detected by the HTTP/2 preface."""
GRPC_FIRST: Final = b"PRI * HTTP/2.0\r\n"
"""The start of the HTTP/2 preface (RFC 9113 section 3.4), cut to the length that detection inspects."""
PROXY: Final = "proxy"
"""The protocol name for HTTP connections that the reverse proxy handles."""
PROXY_FIRST: Final = tuple(bytes((letter,)) for letter in b"ABCDEFGHIJKLMNOPQRSTUVWXYZ")
"""The initial bytes of a proxied connection. Any upper-case letter matches, because a backend may accept any method."""
RELAY: Final = "relay"
WAMP: Final = "wamp"
MQTT: Final = "mqtt"
CABLE: Final = "cable"
MAJULA: Final = "majula"
SIGNALING: Final = "majula-signaling"
OWN_UPGRADES: Final = frozenset((MAJULA, SIGNALING))
"""The protocols whose own HTTP routes handle the WebSocket upgrade, because a key must be checked first."""
HTTP_METHODS: Final = tuple(
    b"%b " % method
    for method in (b"GET", b"HEAD", b"POST", b"PUT", b"DELETE", b"OPTIONS", b"PATCH", b"TRACE", b"CONNECT")
)
"""The initial bytes of HTTP and WebSocket connections (RFC 9110 section 9.1)."""
_MQTT_CONNECT: Final = b"\x10"
_RAW_SOCKET_MAGIC: Final = 0x7F
_NIBBLES: Final = range(16)


def _binary_stream(setting: ListenerSettings) -> BoundedDialect:
    from relay.dialects.relay_v1 import BinaryStream

    return BinaryStream(preface=True)


def _json_lines(setting: ListenerSettings) -> BoundedDialect:
    from relay.dialects.relay_v1 import JsonLines

    return JsonLines()


def _binary_messages(setting: ListenerSettings) -> BoundedDialect:
    from relay.dialects.relay_v1 import WebSocketBinary

    return WebSocketBinary()


def _json_messages(setting: ListenerSettings) -> BoundedDialect:
    from relay.dialects.relay_v1 import WebSocketJson

    return WebSocketJson()


def _wamp_factory(name: str) -> Callable[[ListenerSettings], BoundedDialect]:
    def build(setting: ListenerSettings) -> BoundedDialect:
        from relay.dialects.wamp.transports import build_protocol

        return build_protocol(name, setting)

    return build


def _wamp_specs() -> Iterator[DialectSpec]:
    """Yield a spec for each WAMP serializer on WebSocket, batched WebSocket and RawSocket.

    The second byte of a RawSocket handshake holds the client's size limit and the serializer number. The last spec that
    is yielded rejects handshakes with an unknown serializer number.
    """
    unknown_serializers = set(_NIBBLES)
    for number, serializer in enumerate(("json", "msgpack", "cbor"), 1):
        for name in (f"{serializer}", f"{serializer}.batched"):
            yield DialectSpec(
                name=f"wamp.{name}",
                protocol=WAMP,
                subprotocols=(f"wamp.2.{name}",),
                text=serializer == "json",
                messages=_wamp_factory(f"wamp.{name}"),
            )
        unknown_serializers.remove(number)
        name = f"wamp.raw.{serializer}"
        yield DialectSpec(name=name, protocol=WAMP, first=_raw_socket_prefixes(number), stream=_wamp_factory(name))
    yield DialectSpec(
        name="wamp.raw",
        protocol=WAMP,
        first=_raw_socket_prefixes(*unknown_serializers),
        stream=_wamp_factory("wamp.raw"),
    )


def _mqtt(setting: ListenerSettings) -> BoundedDialect:
    from relay.dialects.mqtt.protocol import MqttProtocol

    return MqttProtocol(setting)


def _mqtt_session(parts: Mapping[str, bytes]) -> PersistentSessionState:
    from relay.dialects.mqtt.session_state import load_session_state

    return load_session_state(parts)


def _raw_socket_prefixes(*serializers: int) -> tuple[bytes, ...]:
    return tuple(
        bytes((_RAW_SOCKET_MAGIC, limit << 4 | serializer)) for limit in _NIBBLES for serializer in serializers
    )


SPECS_BY_NAME: Final[dict[str, DialectSpec]] = {
    spec.name: spec
    for spec in (
        DialectSpec(
            name="relay.binary",
            protocol=RELAY,
            first=(kinds.PREFACE,),
            stream=_binary_stream,
            subprotocols=(kinds.SUBPROTOCOL_BINARY,),
            messages=_binary_messages,
        ),
        DialectSpec(
            name="relay.json",
            protocol=RELAY,
            first=(b"{",),
            stream=_json_lines,
            subprotocols=(kinds.SUBPROTOCOL_JSON,),
            messages=_json_messages,
            text=True,
        ),
        *_wamp_specs(),
        DialectSpec(
            name="mqtt",
            protocol=MQTT,
            first=(_MQTT_CONNECT,),
            stream=_mqtt,
            path="/mqtt",
            subprotocols=("mqtt", "mqttv3.1"),
            any_path=True,
            messages=_mqtt,
            restored=_mqtt_session,
        ),
        *(spec for integration in BUILTIN_INTEGRATIONS for spec in integration.dialects),
    )
}
"""The registered protocols by name. ``relay.config.loader.protocol_plugins`` adds those of plugins."""


def protocols() -> tuple[str, ...]:
    """Return the valid values for a listener's ``protocols`` setting."""
    return tuple(dict.fromkeys([*(spec.protocol for spec in SPECS_BY_NAME.values()), *TRANSPORTS, GRPC, PROXY, ADMIN]))


def on_streams(enabled: Iterable[str]) -> list[DialectSpec]:
    """Return the specs that protocol detection can select on a listener with these ``protocols``."""
    enabled_protocols = set(enabled)
    return [spec for spec in SPECS_BY_NAME.values() if spec.protocol in enabled_protocols and spec.stream is not None]


def on_websocket(enabled: Iterable[str]) -> list[DialectSpec]:
    """Return the specs available over WebSocket on a listener with these ``protocols``.

    relay's native protocols are always included.
    """
    enabled_protocols = {RELAY, *enabled}
    return [spec for spec in SPECS_BY_NAME.values() if spec.protocol in enabled_protocols and spec.messages is not None]


class SubprotocolSelector:
    """Selects the protocol of a WebSocket from its path and the subprotocols that the client offers.

    On the listener's own ``path``, any enabled subprotocol may be used. Some protocols also have a path of their own,
    which several specs may share. On such a path, the first of these rules that finds a spec applies:

    1. Use the spec for a subprotocol that the client offers.
    2. Use the spec that matches the query string.
    3. Use the first spec for the path.

    The specs named in ``disabled`` are never selected. The protocol ``everywhere`` is accepted on any path, and the
    protocol ``with_slash`` also on ``path`` followed by a slash.
    """

    __slots__ = ("_any_path_specs", "_specs_by_path", "paths", "subprotocols")

    def __init__(
        self,
        enabled: Iterable[str],
        path: str,
        disabled: Collection[str] = (),
        everywhere: str = "",
        with_slash: str = "",
    ) -> None:
        specs = [spec for spec in on_websocket(enabled) if spec.name not in disabled]
        self._specs_by_path = {path: specs}
        for spec in specs:
            if spec.path and spec.path != path:
                self._specs_by_path.setdefault(spec.path, []).append(spec)
        if not path.endswith("/") and any(spec.protocol == with_slash for spec in specs):
            self._specs_by_path.setdefault(
                f"{path}/", [spec for spec in specs if spec.any_path or spec.protocol == with_slash]
            )
        self.paths = frozenset(self._specs_by_path)
        self._any_path_specs = [spec for spec in specs if spec.any_path or spec.protocol == everywhere]
        self.subprotocols = [subprotocol for spec in specs for subprotocol in spec.subprotocols]

    def serves(self, path: str, offered: Iterable[str] = ()) -> bool:
        """Return whether ``path`` accepts WebSockets from a client that offers these subprotocols."""
        return path in self.paths or self.choose(path, offered) is not None

    def choose(self, path: str, offered: Iterable[str], query: Iterable[str] = ()) -> tuple[DialectSpec, str] | None:
        """Return the spec and the first supported subprotocol ("" if none), or None if nothing matches.

        Args:
            query: The ``key=value`` parts of the query string.
        """
        specs = self._specs_by_path.get(path, self._any_path_specs)
        for subprotocol in offered:
            for spec in specs:
                if subprotocol in spec.subprotocols:
                    return spec, subprotocol

        # No subprotocol matched. A "bare" spec accepts clients that offer none.
        matching = [spec for spec in specs if spec.path == path or spec.bare]
        for part in query:
            for spec in matching:
                if part in spec.queries:
                    return spec, ""
        return (matching[0], "") if matching else None


def conflicts(enabled: Iterable[str]) -> list[tuple[str, str]]:
    """Return the pairs of protocols that cannot share a listener because their initial bytes are ambiguous."""
    enabled_protocols = set(enabled)
    candidates = [(spec.protocol, spec.first) for spec in on_streams(enabled_protocols)]
    candidates += [(transport, HTTP_METHODS) for transport in TRANSPORTS if transport in enabled_protocols]
    if GRPC in enabled_protocols:
        candidates.append((GRPC, (GRPC_FIRST,)))
    if PROXY in enabled_protocols:
        candidates.append((PROXY, PROXY_FIRST))
    if ADMIN in enabled_protocols:
        candidates.append((ADMIN, HTTP_METHODS))

    pairs = []
    for (protocol, prefixes), (other, other_prefixes) in combinations(candidates, 2):
        can_share_with_http = other in (*TRANSPORTS, GRPC) and prefixes in (ANY, HTTP_METHODS)
        if protocol != other and not can_share_with_http and _are_ambiguous(prefixes, other_prefixes):
            pairs.append((protocol, other))
    return list(dict.fromkeys(pairs))


def _are_ambiguous(prefixes: tuple[bytes, ...], other_prefixes: tuple[bytes, ...]) -> bool:
    return any(one.startswith(other) or other.startswith(one) for one in prefixes for other in other_prefixes)
