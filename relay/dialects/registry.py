"""The wire protocols that are spoken here: one row makes a form of one known to all that need to know.

    listeners        ``protocol`` is what their ``protocols`` in the configuration may name
    first bytes      ``first``: those by which a stream is recognized (``relay.protocols.sniff``)
    WebSocket        ``subprotocols``, and ``path`` for clients that offer none; there ``queries`` may choose, too
    metrics, logs    ``name``
    core             what the row makes: a machine with its ``encode`` (``relay.wire.contracts.Dialect``)

A further protocol is a further row here; its module is loaded by the first connection that speaks it. What a machine
is: ``relay.dialects.base`` and ``docs/architecture.md``, "Dialects".
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final

import msgspec

from relay.wire import kinds

if TYPE_CHECKING:
    from relay.dialects.base import ListenerSettings, PersistentSessionState
    from relay.wire.contracts import BoundedDialect

CARRIERS: Final = ("http", "websocket")
"""What a listener's ``protocols`` may name beside those of the rows."""
GRPC: Final = "grpc"
"""Another carrier, of sessions and of the API; HTTP/2 by its first bytes."""
GRPC_FIRST: Final = b"PRI * HTTP/2.0\r\n"
"""RFC 9113 section 3.4, as far as it fits into what is looked at."""
PROXY: Final = "proxy"
"""HTTP for the reverse proxy."""
PROXY_FIRST: Final = tuple(bytes((letter,)) for letter in b"ABCDEFGHIJKLMNOPQRSTUVWXYZ")
"""Backends may know any method."""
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
"""Protocols whose WebSockets are opened by paths of HTTP, which ask for a key first."""
HTTP_METHODS: Final = tuple(
    b"%b " % method
    for method in (b"GET", b"HEAD", b"POST", b"PUT", b"DELETE", b"OPTIONS", b"PATCH", b"TRACE", b"CONNECT")
)
"""The first bytes of both (RFC 9110 section 9.1)."""


class DialectSpec(msgspec.Struct, frozen=True, kw_only=True):
    """One form of a wire protocol. ``stream`` and ``messages`` make its machine for one connection; None: it is not
    spoken on streams, or not on WebSocket.

    ``first``: no prefix of one row may be a prefix of another's on the same listener. An empty one is whatever is
    not HTTP: beside the carriers the protocol is alone on its listener then. ``quiet``: its clients may connect and say
    nothing, so where nothing else is spoken they are served at once. ``text``: its WebSocket messages are text, else
    binary. ``bare``: its clients offer no subprotocol on the listener's own path either. ``star_origin``: they
    send ``Origin: *``, as their own server takes no other by default.
    """

    name: str
    protocol: str
    first: tuple[bytes, ...] = ()
    quiet: bool = False
    stream: Callable[[ListenerSettings], BoundedDialect] | None = None
    subprotocols: tuple[str, ...] = ()
    path: str = ""
    bare: bool = False
    star_origin: bool = False
    queries: tuple[str, ...] = ()
    text: bool = False
    messages: Callable[[ListenerSettings], BoundedDialect] | None = None
    restored: Callable[[Mapping[str, bytes]], PersistentSessionState] | None = None
    """Makes a session's memory of what ``PersistentSessionState.dump`` gave; None: its sessions end with the node."""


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
    def make(setting: ListenerSettings) -> BoundedDialect:
        from relay.dialects.wamp.transports import machine

        return machine(name, setting)

    return make


def _wamp_rows() -> Iterator[DialectSpec]:
    """Each form on WebSocket, alone and batched, and on RawSocket: there the second byte has the client's limit and
    the number of its form, and a row of its own refuses the numbers that are none."""
    others = set(range(16))
    for number, form in enumerate(("json", "msgpack", "cbor"), 1):
        for name in (f"{form}", f"{form}.batched"):
            yield DialectSpec(
                name=f"wamp.{name}", protocol=WAMP, subprotocols=(f"wamp.2.{name}",), text=form == "json",
                messages=_wamp(f"wamp.{name}"),
            )  # fmt: skip
        others.remove(number)
        name = f"wamp.raw.{form}"
        yield DialectSpec(name=name, protocol=WAMP, first=_raw_socket(number), stream=_wamp(name))
    yield DialectSpec(name="wamp.raw", protocol=WAMP, first=_raw_socket(*others), stream=_wamp("wamp.raw"))


def _mqtt(setting: ListenerSettings) -> BoundedDialect:
    from relay.dialects.mqtt.protocol import MqttProtocol

    return MqttProtocol(setting)


def _mqtt_session(parts: Mapping[str, bytes]) -> PersistentSessionState:
    from relay.dialects.mqtt.session_state import restored

    return restored(parts)


def _centrifuge_json(setting: ListenerSettings) -> BoundedDialect:
    from relay.dialects.centrifuge.protocol import CentrifugeJson

    return CentrifugeJson(setting)


def _centrifuge_protobuf(setting: ListenerSettings) -> BoundedDialect:
    from relay.dialects.centrifuge.protocol import CentrifugeProtobuf

    return CentrifugeProtobuf(setting)


def _centrifuge_one_way(setting: ListenerSettings) -> BoundedDialect:
    from relay.dialects.centrifuge.http_streaming import Unidirectional

    return Unidirectional(setting)


def _due(setting: ListenerSettings) -> BoundedDialect:
    from relay.dialects.due.protocol import DueProtocol

    return DueProtocol(setting)


def _teleport(setting: ListenerSettings) -> BoundedDialect:
    from relay.dialects.teleport.protocol import TeleportProtocol

    return TeleportProtocol(setting)


def _cable(setting: ListenerSettings) -> BoundedDialect:
    from relay.dialects.cable.protocol import CableProtocol

    return CableProtocol(setting)


def _fabrica(setting: ListenerSettings) -> BoundedDialect:
    from relay.dialects.fabrica.protocol import FabricaProtocol

    return FabricaProtocol(setting)


def _janus(setting: ListenerSettings) -> BoundedDialect:
    from relay.dialects.fabrica.janus import JanusProtocol

    return JanusProtocol(setting)


def _majula(setting: ListenerSettings) -> BoundedDialect:
    from relay.dialects.majula.link import MajulaLinkProtocol

    return MajulaLinkProtocol(setting)


def _raw_socket(*forms: int) -> tuple[bytes, ...]:
    return tuple(bytes((0x7F, limit << 4 | form)) for limit in range(16) for form in forms)


ROWS: Final[dict[str, DialectSpec]] = {
    row.name: row
    for row in (
        DialectSpec(
            name="relay.binary", protocol=RELAY, first=(kinds.PREFACE,), stream=_binary_stream,
            subprotocols=(kinds.SUBPROTOCOL_BINARY,), messages=_binary_messages,
        ),
        DialectSpec(
            name="relay.json", protocol=RELAY, first=(b"{",), stream=_json_lines,
            subprotocols=(kinds.SUBPROTOCOL_JSON,), messages=_json_messages, text=True,
        ),
        *_wamp_rows(),
        DialectSpec(
            name="mqtt", protocol=MQTT, first=(b"\x10",), stream=_mqtt,
            path="/mqtt", subprotocols=("mqtt", "mqttv3.1"), messages=_mqtt,
            restored=_mqtt_session,
        ),
        DialectSpec(
            name="centrifuge.json", protocol=CENTRIFUGE, path="/connection/websocket",
            subprotocols=("centrifuge-json",), messages=_centrifuge_json, text=True,
        ),
        DialectSpec(
            name="centrifuge.protobuf", protocol=CENTRIFUGE, path="/connection/websocket",
            subprotocols=("centrifuge-protobuf",), messages=_centrifuge_protobuf,
            queries=("format=protobuf", "cf_protocol=protobuf"),
        ),
        DialectSpec(
            name="centrifuge.uni_websocket", protocol=CENTRIFUGE, path="/connection/uni_websocket",
            messages=_centrifuge_one_way, text=True,
        ),
        DialectSpec(name="due", protocol="due", first=ANY, quiet=True, stream=_due, path="/", bare=True, messages=_due),
        DialectSpec(name=SIGNALING, protocol=SIGNALING),
        DialectSpec(name="teleport", protocol="teleport", first=ANY, quiet=True, stream=_teleport),
        DialectSpec(name=CABLE, protocol=CABLE, first=ANY, stream=_cable, path="/", subprotocols=(CABLE,),
        messages=_cable),
        DialectSpec(
            name="fabrica", protocol="fabrica", first=ANY, stream=_fabrica, bare=True, star_origin=True,
            messages=_fabrica,
        ),
        DialectSpec(name=JANUS, protocol=JANUS, first=ANY, stream=_janus, bare=True, star_origin=True, messages=_janus),
        DialectSpec(name=MAJULA, protocol=MAJULA, first=ANY, quiet=True, stream=_majula),
    )
}  # fmt: skip
"""By name. Tests and plugins may add to it before listeners are made."""


def protocols() -> tuple[str, ...]:
    """All that a listener's ``protocols`` may name."""
    return tuple(dict.fromkeys([*(row.protocol for row in ROWS.values()), *CARRIERS, GRPC, PROXY]))


def on_streams(spoken: Iterable[str]) -> list[DialectSpec]:
    """The rows that first bytes may choose on a listener with these ``protocols``."""
    named = set(spoken)
    return [row for row in ROWS.values() if row.protocol in named and row.stream is not None]


def on_websocket(spoken: Iterable[str]) -> list[DialectSpec]:
    """The rows that a WebSocket may choose there; relay's own are always among them."""
    named = {RELAY, *spoken}
    return [row for row in ROWS.values() if row.protocol in named and row.messages is not None]


class SubprotocolSelector:
    """What a WebSocket of one listener may speak: by its path and by the subprotocols that the client offers.

    On ``path``, the listener's own, the subprotocol must be one of all rows'. On the path of a row it chooses among
    the rows there, else the query; the first of them is for clients that say nothing.
    """

    __slots__ = ("_rows", "paths", "subprotocols")

    def __init__(self, spoken: Iterable[str], path: str) -> None:
        rows = on_websocket(spoken)
        self._rows = {path: rows}
        for row in rows:
            if row.path and row.path != path:
                self._rows.setdefault(row.path, []).append(row)
        self.paths = frozenset(self._rows)
        self.subprotocols = [each for row in rows for each in row.subprotocols]

    def choose(self, path: str, offered: Iterable[str], query: Iterable[str] = ()) -> tuple[DialectSpec, str] | None:
        """The row and the subprotocol to answer with, the first of the client's that is spoken; '' for none. ``query``:
        the parts of the address behind ``?``."""
        rows = self._rows.get(path, ())
        for subprotocol in offered:
            for row in rows:
                if subprotocol in row.subprotocols:
                    return row, subprotocol
        there = [row for row in rows if row.path == path or row.bare]
        for part in query:
            for row in there:
                if part in row.queries:
                    return row, ""
        return (there[0], "") if there else None


def conflicts(spoken: Iterable[str]) -> list[tuple[str, str]]:
    """Pairs of protocols that first bytes cannot tell apart on one listener."""
    named = set(spoken)
    prefixes = [(row.protocol, row.first) for row in on_streams(named)]
    prefixes += [(carrier, HTTP_METHODS) for carrier in CARRIERS if carrier in named]
    prefixes += [(GRPC, (GRPC_FIRST,))] if GRPC in named else []
    prefixes += [(PROXY, PROXY_FIRST)] if PROXY in named else []
    found = {
        (one, other): None
        for place, (one, some) in enumerate(prefixes)
        for other, others in prefixes[place + 1 :]
        if one != other and not (other in (*CARRIERS, GRPC) and some in (ANY, HTTP_METHODS))
        if any(a.startswith(b) or b.startswith(a) for a in some for b in others)
    }
    return list(found)
