"""The packets that MQTT clients send, and their decoder.

The decoder checks only the protocol rules that apply to a single packet.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from relay.dialects.mqtt import codec
from relay.dialects.mqtt.codec import NONE, Properties, Reader
from relay.dialects.mqtt.codes import BAD_TOPIC, LEVEL, MALFORMED, PROTOCOL, MqttProtocolError

CONNECT: Final = 0x10
CONNACK: Final = 0x20
PUBLISH: Final = 0x30
PUBACK: Final = 0x40
PUBREC: Final = 0x50
PUBREL: Final = 0x62
PUBCOMP: Final = 0x70
SUBSCRIBE: Final = 0x82
SUBACK: Final = 0x90
UNSUBSCRIBE: Final = 0xA2
UNSUBACK: Final = 0xB0
PINGREQ: Final = 0xC0
PINGRESP: Final = 0xD0
DISCONNECT: Final = 0xE0
AUTH: Final = 0xF0

DUP: Final = 0x08
RETAIN: Final = 0x01

V3: Final = 4
V5: Final = 5
NAMES: Final = {("MQTT", V3): V3, ("MQTT", V5): V5, ("MQIsdp", 3): V3}
"""Maps the protocol name and version in a CONNECT packet to the protocol level that relay uses for the connection.

MQTT 3.1 is treated as 3.1.1, from which it barely differs.
"""
BRIDGE: Final = 0x80
"""The bit of the protocol level with which a Mosquitto bridge identifies itself in MQTT 3.1 and 3.1.1."""
_PUBLISH_CODES: Final = frozenset((0x00, 0x10, 0x80, 0x83, 0x87, 0x90, 0x91, 0x97, 0x99))
"""The reason codes of PUBACK and PUBREC (MQTT 5 section 3.4.2.1)."""
_RELEASE_CODES: Final = frozenset((0x00, 0x92))
"""The reason codes of PUBREL and PUBCOMP (MQTT 5 section 3.6.2.1)."""


class UnsupportedVersion(MqttProtocolError):
    """The client uses an unsupported MQTT version. ``level`` is the version in which to send the rejection."""

    def __init__(self, number: int) -> None:
        super().__init__(LEVEL, f"MQTT with the protocol level {number} is not supported")
        self.level = V5 if V5 < number < BRIDGE else V3


class Will(msgspec.Struct, frozen=True):
    """A will message, published if the client disconnects unexpectedly."""

    topic: str
    payload: bytes
    qos: int
    retain: bool
    properties: Properties


class Connect(msgspec.Struct, frozen=True):
    """A CONNECT packet. ``clean`` is the Clean Start (or Clean Session) flag."""

    level: int
    clean: bool
    keep_alive_s: int
    client: str
    will: Will | None
    user: str
    password: bytes | None
    properties: Properties
    bridge: bool = False


class Publish(msgspec.Struct, gc=False):
    """A PUBLISH packet. ``id`` is 0 for QoS 0, and ``dup`` is the DUP flag."""

    topic: str
    payload: bytes
    qos: int
    retain: bool
    dup: bool
    id: int
    properties: Properties


class Ack(msgspec.Struct, frozen=True):
    """PUBACK, PUBREC, PUBREL or PUBCOMP."""

    kind: int
    id: int
    code: int


class SubscriptionRequest(msgspec.Struct, frozen=True):
    """One topic filter of a SUBSCRIBE packet, with its options."""

    filter: str
    qos: int
    no_local: bool
    as_published: bool
    handling: int


class Subscribe(msgspec.Struct, frozen=True):
    """A SUBSCRIBE packet.

    Attributes:
        number: The subscription identifier, or 0 if there is none.
        token: The subscription token, from the user property ``token``.
    """

    id: int
    requests: list[SubscriptionRequest]
    number: int
    token: str = ""


class Unsubscribe(msgspec.Struct, frozen=True):
    """An UNSUBSCRIBE packet."""

    id: int
    filters: list[str]


class Ping(msgspec.Struct, frozen=True):
    """PINGREQ."""


class Disconnect(msgspec.Struct, frozen=True):
    """A DISCONNECT packet."""

    code: int
    properties: Properties


class Auth(msgspec.Struct, frozen=True):
    """An AUTH packet."""

    code: int
    properties: Properties


Packet = Connect | Publish | Ack | Subscribe | Unsubscribe | Ping | Disconnect | Auth


def read(first: int, body: Reader, level: int) -> Packet:
    """Decode a packet. Raises ``MqttProtocolError`` if it is invalid.

    Args:
        first: The first byte of the packet.
        body: The bytes after the length.
        level: The connection's protocol level, or 0 before CONNECT.
    """
    if first & 0xF0 == PUBLISH:
        return publish(first, body, level)
    reader = _READERS.get(first)
    if reader is None or (first == AUTH and level != V5):
        raise MqttProtocolError(
            PROTOCOL if first in _SERVERS else MALFORMED, f"invalid first byte {first:#04x} in a client packet"
        )
    packet = reader(first, body, level)
    body.finish()
    return packet


def publish(first: int, body: Reader, level: int) -> Publish:
    """Decode a PUBLISH packet."""
    qos = first >> 1 & 3
    if qos == 3 or (first & DUP and not qos):
        raise MqttProtocolError(MALFORMED, "PUBLISH with QoS 3, or with QoS 0 and DUP")
    topic = body.text()
    if "+" in topic or "#" in topic:
        raise MqttProtocolError(PROTOCOL, f"the topic {topic!r} contains a wildcard")
    id_ = _id(body) if qos else 0
    properties = body.properties("P") if level == V5 else NONE
    if not topic and codec.ALIAS not in properties:
        raise MqttProtocolError(PROTOCOL if level == V5 else BAD_TOPIC, "PUBLISH without a topic")
    return Publish(topic, body.rest(), qos, bool(first & RETAIN), bool(first & DUP), id_, properties)


def _id(body: Reader) -> int:
    found = body.number(2)
    if not found:
        raise MqttProtocolError(PROTOCOL, "a packet id must not be 0")
    return found


def _filter(body: Reader) -> str:
    found = body.text()
    if not found:
        raise MqttProtocolError(PROTOCOL, "a topic filter must not be empty")  # MQTT-4.7.3-1
    return found


def _connect(first: int, body: Reader, level: int) -> Connect:
    name, number = body.text(), body.number(1)
    protocol_level, bridge = NAMES.get((name, number & ~BRIDGE)), bool(number & BRIDGE)
    if protocol_level is None or (bridge and protocol_level == V5):
        raise UnsupportedVersion(number) if name == "MQTT" else MqttProtocolError(None, f"{name!r} is not supported")
    flags = body.number(1)
    has_will, qos = flags & 0x04, flags >> 3 & 3
    if flags & 0x01 or qos == 3 or (not has_will and flags & 0x38) or (protocol_level == V3 and flags & 0xC0 == 0x40):
        raise MqttProtocolError(MALFORMED, f"CONNECT with the flags {flags:#04x}")
    keep_alive_s = body.number(2)
    properties = body.properties("C") if protocol_level == V5 else NONE
    if codec.DATA in properties and codec.METHOD not in properties:
        raise MqttProtocolError(PROTOCOL, "authentication data without a method")
    client = body.text()
    will = None
    if has_will:
        of_will = body.properties("W") if protocol_level == V5 else NONE
        topic = body.text()
        if not topic or "+" in topic or "#" in topic:
            raise MqttProtocolError(BAD_TOPIC, f"{topic!r} is not a valid topic for the will")
        will = Will(topic, body.binary(), qos, bool(flags & 0x20), of_will)
    user = body.text() if flags & 0x80 else ""
    password = body.binary() if flags & 0x40 else None
    return Connect(protocol_level, bool(flags & 0x02), keep_alive_s, client, will, user, password, properties, bridge)


def _ack(first: int, body: Reader, level: int) -> Ack:
    id_ = _id(body)
    code = 0
    if level == V5 and body.at < body.end:
        code = body.number(1)
        if code not in (_PUBLISH_CODES if first in (PUBACK, PUBREC) else _RELEASE_CODES):
            raise MqttProtocolError(PROTOCOL, f"the reason code {code:#04x} is not defined for this acknowledgement")
        if body.at < body.end:
            body.properties("A")
    return Ack(first, id_, code)


def _subscribe(first: int, body: Reader, level: int) -> Subscribe:
    id_ = _id(body)
    properties = body.properties("S") if level == V5 else NONE
    requests = []
    while body.at < body.end:
        text, options = _filter(body), body.number(1)
        handling = options >> 4 & 3
        if options & 3 == 3 or handling == 3 or options & (0xC0 if level == V5 else 0xFC):
            raise MqttProtocolError(MALFORMED, f"SUBSCRIBE with the options {options:#04x}")
        requests.append(SubscriptionRequest(text, options & 3, bool(options & 0x04), bool(options & 0x08), handling))
    if not requests:
        raise MqttProtocolError(PROTOCOL, "SUBSCRIBE without a filter")
    token = next((value for key, value in properties.get(codec.PAIR, ()) if key == "token"), "")
    return Subscribe(id_, requests, properties.get(codec.SUBSCRIPTION, 0), token)


def _unsubscribe(first: int, body: Reader, level: int) -> Unsubscribe:
    id_ = _id(body)
    if level == V5:
        body.properties("U")
    filters = []
    while body.at < body.end:
        filters.append(_filter(body))
    if not filters:
        raise MqttProtocolError(PROTOCOL, "UNSUBSCRIBE without a filter")
    return Unsubscribe(id_, filters)


def _ping(first: int, body: Reader, level: int) -> Ping:
    return Ping()


def _disconnect(first: int, body: Reader, level: int) -> Disconnect:
    return Disconnect(*_coded(body, "D")) if level == V5 else Disconnect(0, NONE)


def _auth(first: int, body: Reader, level: int) -> Auth:
    return Auth(*_coded(body, "X"))


def _coded(body: Reader, packet_letter: str) -> tuple[int, Properties]:
    """Read an optional reason code, followed by optional properties."""
    code = body.number(1) if body.at < body.end else 0
    return code, body.properties(packet_letter) if body.at < body.end else NONE


_READERS: Final[dict[int, Callable[[int, Reader, int], Packet]]] = {
    CONNECT: _connect,
    PUBACK: _ack,
    PUBREC: _ack,
    PUBREL: _ack,
    PUBCOMP: _ack,
    SUBSCRIBE: _subscribe,
    UNSUBSCRIBE: _unsubscribe,
    PINGREQ: _ping,
    DISCONNECT: _disconnect,
    AUTH: _auth,
}
_SERVERS: Final = frozenset((CONNACK, SUBACK, UNSUBACK, PINGRESP))
