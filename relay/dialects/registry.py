"""The registry of supported wire protocols, with one ``DialectSpec`` per protocol and encoding.

Each part of the server uses different fields of a spec:

    listeners        ``protocol`` is the name to list in a listener's ``protocols`` setting
    detection        ``first`` holds the initial bytes that identify a stream (``relay.protocols.sniff``)
    WebSocket        ``subprotocols`` selects the spec; if the client offers none, ``path`` and ``queries`` do
    metrics, logs    ``name``
    core             ``stream`` and ``messages`` create the protocol object (``relay.wire.contracts.Dialect``)

To add a protocol, add an entry to ``ROWS``. Its module is imported by the first connection that uses it. See
``relay.dialects.base`` and ``docs/internals/dialects.md`` for the interface to implement.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final

import msgspec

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
CENTRIFUGE: Final = "centrifuge"
CABLE: Final = "cable"
JANUS: Final = "janus"
MAJULA: Final = "majula"
ANY: Final = (b"",)
SIGNALING: Final = "majula-signaling"
OWN_UPGRADES: Final = frozenset((MAJULA, SIGNALING))
"""The protocols whose own HTTP routes handle the WebSocket upgrade, because a key must be checked first."""
HTTP_METHODS: Final = tuple(
    b"%b " % method
    for method in (b"GET", b"HEAD", b"POST", b"PUT", b"DELETE", b"OPTIONS", b"PATCH", b"TRACE", b"CONNECT")
)
"""The initial bytes of HTTP and WebSocket connections (RFC 9110 section 9.1)."""


class DialectSpec(msgspec.Struct, frozen=True, kw_only=True):
    """Describes one encoding of a wire protocol: how to detect it and how to create its protocol object.

    Attributes:
        first: The prefixes that identify a stream. On one listener, no protocol's prefix may start with another's. An
            empty prefix matches anything except HTTP. A protocol with an empty prefix can therefore share a listener
            only with the HTTP-based transports.
        quiet: Clients may connect without sending anything. They are served immediately if the listener has no other
            protocol.
        stream: Creates the protocol object for a stream, or None if streams are not supported.
        bare: Whether a WebSocket client that offers no matching subprotocol may get this spec even on the listener's
            own WebSocket path. Set this if the protocol's clients never offer a subprotocol.
        any_path: Clients that offer one of the subprotocols may connect to a path that no other protocol uses.
        star_origin: Clients send ``Origin: *``, because the protocol's reference server requires that by default.
        library_origin: The ``Origin`` that the protocol's client library always sends. Unless the request comes from a
            browser, this value is treated like a missing header.
        text: WebSocket messages are text instead of binary.
        messages: Creates the protocol object for a WebSocket, or None if WebSocket is not supported.
    """

    name: str
    protocol: str
    first: tuple[bytes, ...] = ()
    quiet: bool = False
    stream: Callable[[ListenerSettings], BoundedDialect] | None = None
    subprotocols: tuple[str, ...] = ()
    path: str = ""
    bare: bool = False
    any_path: bool = False
    star_origin: bool = False
    library_origin: str = ""
    queries: tuple[str, ...] = ()
    text: bool = False
    messages: Callable[[ListenerSettings], BoundedDialect] | None = None
    restored: Callable[[Mapping[str, bytes]], PersistentSessionState] | None = None
    """Loads session state from the result of ``PersistentSessionState.dump``. None if sessions are not persistent."""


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


def _wamp(name: str) -> Callable[[ListenerSettings], BoundedDialect]:
    def build(setting: ListenerSettings) -> BoundedDialect:
        from relay.dialects.wamp.transports import build_protocol

        return build_protocol(name, setting)

    return build


def _wamp_rows() -> Iterator[DialectSpec]:
    """Yield a spec for each WAMP serializer on WebSocket, batched WebSocket and RawSocket.

    The second byte of a RawSocket handshake holds the client's size limit and the serializer number. The last spec that
    is yielded rejects handshakes with an unknown serializer number.
    """
    others = set(range(16))
    for number, serializer in enumerate(("json", "msgpack", "cbor"), 1):
        for name in (f"{serializer}", f"{serializer}.batched"):
            yield DialectSpec(
                name=f"wamp.{name}",
                protocol=WAMP,
                subprotocols=(f"wamp.2.{name}",),
                text=serializer == "json",
                messages=_wamp(f"wamp.{name}"),
            )
        others.remove(number)
        name = f"wamp.raw.{serializer}"
        yield DialectSpec(name=name, protocol=WAMP, first=_raw_socket(number), stream=_wamp(name))
    yield DialectSpec(name="wamp.raw", protocol=WAMP, first=_raw_socket(*others), stream=_wamp("wamp.raw"))


def _mqtt(setting: ListenerSettings) -> BoundedDialect:
    from relay.dialects.mqtt.protocol import MqttProtocol

    return MqttProtocol(setting)


def _mqtt_session(parts: Mapping[str, bytes]) -> PersistentSessionState:
    from relay.dialects.mqtt.session_state import restored

    return restored(parts)


def _centrifuge_json(setting: ListenerSettings) -> BoundedDialect:
    from relay.compat.centrifuge.protocol.dialect import CentrifugeJson

    return CentrifugeJson(setting)


def _centrifuge_protobuf(setting: ListenerSettings) -> BoundedDialect:
    from relay.compat.centrifuge.protocol.dialect import CentrifugeProtobuf

    return CentrifugeProtobuf(setting)


def _centrifuge_one_way(setting: ListenerSettings) -> BoundedDialect:
    from relay.compat.centrifuge.protocol.http_streaming import Unidirectional

    return Unidirectional(setting)


def _due(setting: ListenerSettings) -> BoundedDialect:
    from relay.compat.due.protocol.dialect import DueProtocol

    return DueProtocol(setting)


def _teleport(setting: ListenerSettings) -> BoundedDialect:
    from relay.compat.teleport.protocol.dialect import TeleportProtocol

    return TeleportProtocol(setting)


def _cable(setting: ListenerSettings) -> BoundedDialect:
    from relay.compat.cable.protocol.dialect import CableProtocol

    return CableProtocol(setting)


def _fabrica(setting: ListenerSettings) -> BoundedDialect:
    from relay.compat.fabrica.protocol.dialect import FabricaProtocol

    return FabricaProtocol(setting)


def _janus(setting: ListenerSettings) -> BoundedDialect:
    from relay.compat.fabrica.protocol.janus import JanusProtocol

    return JanusProtocol(setting)


def _majula(setting: ListenerSettings) -> BoundedDialect:
    from relay.compat.majula.protocol.link import MajulaLinkProtocol

    return MajulaLinkProtocol(setting)


def _raw_socket(*serializers: int) -> tuple[bytes, ...]:
    return tuple(bytes((0x7F, limit << 4 | serializer)) for limit in range(16) for serializer in serializers)


ROWS: Final[dict[str, DialectSpec]] = {
    row.name: row
    for row in (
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
        *_wamp_rows(),
        DialectSpec(
            name="mqtt",
            protocol=MQTT,
            first=(b"\x10",),
            stream=_mqtt,
            path="/mqtt",
            subprotocols=("mqtt", "mqttv3.1"),
            any_path=True,
            messages=_mqtt,
            restored=_mqtt_session,
        ),
        DialectSpec(
            name="centrifuge.json",
            protocol=CENTRIFUGE,
            path="/connection/websocket",
            subprotocols=("centrifuge-json",),
            messages=_centrifuge_json,
            text=True,
        ),
        DialectSpec(
            name="centrifuge.protobuf",
            protocol=CENTRIFUGE,
            path="/connection/websocket",
            subprotocols=("centrifuge-protobuf",),
            messages=_centrifuge_protobuf,
            queries=("format=protobuf", "cf_protocol=protobuf"),
        ),
        DialectSpec(
            name="centrifuge.uni_websocket",
            protocol=CENTRIFUGE,
            path="/connection/uni_websocket",
            messages=_centrifuge_one_way,
            text=True,
        ),
        DialectSpec(name="due", protocol="due", first=ANY, quiet=True, stream=_due, path="/", bare=True, messages=_due),
        DialectSpec(name=SIGNALING, protocol=SIGNALING),
        DialectSpec(name="teleport", protocol="teleport", first=ANY, quiet=True, stream=_teleport),
        DialectSpec(
            name=CABLE,
            protocol=CABLE,
            first=ANY,
            stream=_cable,
            path="/",
            subprotocols=(CABLE,),
            messages=_cable,
            library_origin="http://localhostt",
        ),
        DialectSpec(
            name="fabrica",
            protocol="fabrica",
            first=ANY,
            stream=_fabrica,
            bare=True,
            star_origin=True,
            messages=_fabrica,
        ),
        DialectSpec(name=JANUS, protocol=JANUS, first=ANY, stream=_janus, bare=True, star_origin=True, messages=_janus),
        DialectSpec(name=MAJULA, protocol=MAJULA, first=ANY, quiet=True, stream=_majula),
    )
}
"""The registered protocols by name. ``relay.config.loader.protocol_plugins`` adds those of plugins."""


def protocols() -> tuple[str, ...]:
    """Return the valid values for a listener's ``protocols`` setting."""
    return tuple(dict.fromkeys([*(row.protocol for row in ROWS.values()), *TRANSPORTS, GRPC, PROXY, ADMIN]))


def on_streams(enabled: Iterable[str]) -> list[DialectSpec]:
    """Return the specs that protocol detection can select on a listener with these ``protocols``."""
    named = set(enabled)
    return [row for row in ROWS.values() if row.protocol in named and row.stream is not None]


def on_websocket(enabled: Iterable[str]) -> list[DialectSpec]:
    """Return the specs available over WebSocket on a listener with these ``protocols``.

    relay's native protocols are always included.
    """
    named = {RELAY, *enabled}
    return [row for row in ROWS.values() if row.protocol in named and row.messages is not None]


class SubprotocolSelector:
    """Selects the protocol of a WebSocket from its path and the subprotocols that the client offers.

    On the listener's own ``path``, any enabled subprotocol may be used. Some protocols also have a path of their own,
    which several specs may share. On such a path, the first of these rules that finds a spec applies:

    1. Use the spec for a subprotocol that the client offers.
    2. Use the spec that matches the query string.
    3. Use the first spec for the path.

    The specs named in ``disabled`` are never selected.
    """

    __slots__ = ("_any_path_specs", "_rows", "paths", "subprotocols")

    def __init__(self, enabled: Iterable[str], path: str, disabled: Collection[str] = ()) -> None:
        rows = [row for row in on_websocket(enabled) if row.name not in disabled]
        self._rows = {path: rows}
        for row in rows:
            if row.path and row.path != path:
                self._rows.setdefault(row.path, []).append(row)
        self.paths = frozenset(self._rows)
        self._any_path_specs = [row for row in rows if row.any_path]
        self.subprotocols = [each for row in rows for each in row.subprotocols]

    def serves(self, path: str, offered: Iterable[str] = ()) -> bool:
        """Return whether ``path`` accepts WebSockets from a client that offers these subprotocols."""
        return path in self.paths or self.choose(path, offered) is not None

    def choose(self, path: str, offered: Iterable[str], query: Iterable[str] = ()) -> tuple[DialectSpec, str] | None:
        """Return the spec and the first supported subprotocol ("" if none), or None if nothing matches.

        Args:
            query: The ``key=value`` parts of the query string.
        """
        rows = self._rows.get(path, self._any_path_specs)
        for subprotocol in offered:
            for row in rows:
                if subprotocol in row.subprotocols:
                    return row, subprotocol
        matching = [row for row in rows if row.path == path or row.bare]
        for part in query:
            for row in matching:
                if part in row.queries:
                    return row, ""
        return (matching[0], "") if matching else None


def conflicts(enabled: Iterable[str]) -> list[tuple[str, str]]:
    """Return the pairs of protocols that cannot share a listener because their initial bytes are ambiguous."""
    named = set(enabled)
    prefixes = [(row.protocol, row.first) for row in on_streams(named)]
    prefixes += [(transport, HTTP_METHODS) for transport in TRANSPORTS if transport in named]
    prefixes += [(GRPC, (GRPC_FIRST,))] if GRPC in named else []
    prefixes += [(PROXY, PROXY_FIRST)] if PROXY in named else []
    prefixes += [(ADMIN, HTTP_METHODS)] if ADMIN in named else []
    found = {
        (one, other): None
        for index, (one, some) in enumerate(prefixes)
        for other, others in prefixes[index + 1 :]
        if one != other and not (other in (*TRANSPORTS, GRPC) and some in (ANY, HTTP_METHODS))
        if any(a.startswith(b) or b.startswith(a) for a in some for b in others)
    }
    return list(found)
