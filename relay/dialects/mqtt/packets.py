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
from relay.wire._masked_repr import masked_repr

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
QOS_BITS: Final = 0x06
RETAIN: Final = 0x01

# The flags of CONNECT (MQTT 5 section 3.1.2.3).
_RESERVED_FLAG: Final = 0x01
_CLEAN_START: Final = 0x02
_HAS_WILL: Final = 0x04
_WILL_QOS: Final = 0x18
_WILL_RETAIN: Final = 0x20
_HAS_PASSWORD: Final = 0x40
_HAS_USER: Final = 0x80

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

    def __repr__(self) -> str:
        return masked_repr(self, "password", "properties")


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

    def __repr__(self) -> str:
        return masked_repr(self, "token")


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

    def __repr__(self) -> str:
        return masked_repr(self, "properties")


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
            PROTOCOL if first in _SERVER_PACKETS else MALFORMED, f"invalid first byte {first:#04x} in a client packet"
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

    packet_id = _read_packet_id(body) if qos else 0
    properties = body.properties("P") if level == V5 else NONE
    if not topic and codec.ALIAS not in properties:
        raise MqttProtocolError(PROTOCOL if level == V5 else BAD_TOPIC, "PUBLISH without a topic")
    return Publish(topic, body.rest(), qos, bool(first & RETAIN), bool(first & DUP), packet_id, properties)


def _read_packet_id(body: Reader) -> int:
    packet_id = body.read_integer(size=2)
    if not packet_id:
        raise MqttProtocolError(PROTOCOL, "a packet id must not be 0")
    return packet_id


def _read_filter(body: Reader) -> str:
    topic_filter = body.text()
    if not topic_filter:
        raise MqttProtocolError(PROTOCOL, "a topic filter must not be empty")  # MQTT-4.7.3-1
    return topic_filter


def _read_connect(first: int, body: Reader, level: int) -> Connect:
    name = body.text()
    number = body.read_integer(size=1)
    protocol_level = NAMES.get((name, number & ~BRIDGE))
    bridge = bool(number & BRIDGE)
    if protocol_level is None or (bridge and protocol_level == V5):
        if name == "MQTT":
            raise UnsupportedVersion(number)
        raise MqttProtocolError(None, f"{name!r} is not supported")

    flags = body.read_integer(size=1)
    _check_connect_flags(flags, protocol_level)
    keep_alive_s = body.read_integer(size=2)
    properties = body.properties("C") if protocol_level == V5 else NONE
    if codec.DATA in properties and codec.METHOD not in properties:
        raise MqttProtocolError(PROTOCOL, "authentication data without a method")

    client = body.text()
    will = _read_will(body, flags, protocol_level) if flags & _HAS_WILL else None
    user = body.text() if flags & _HAS_USER else ""
    password = body.binary() if flags & _HAS_PASSWORD else None
    clean = bool(flags & _CLEAN_START)
    return Connect(protocol_level, clean, keep_alive_s, client, will, user, password, properties, bridge)


def _check_connect_flags(flags: int, level: int) -> None:
    has_invalid_qos = flags & _WILL_QOS == _WILL_QOS
    has_stray_will_flags = not flags & _HAS_WILL and flags & (_WILL_QOS | _WILL_RETAIN)
    lacks_user = level == V3 and flags & _HAS_PASSWORD and not flags & _HAS_USER
    if flags & _RESERVED_FLAG or has_invalid_qos or has_stray_will_flags or lacks_user:
        raise MqttProtocolError(MALFORMED, f"CONNECT with the flags {flags:#04x}")


def _read_will(body: Reader, flags: int, level: int) -> Will:
    properties = body.properties("W") if level == V5 else NONE
    topic = body.text()
    if not topic or "+" in topic or "#" in topic:
        raise MqttProtocolError(BAD_TOPIC, f"{topic!r} is not a valid topic for the will")
    qos = (flags & _WILL_QOS) >> 3
    return Will(topic, body.binary(), qos, retain=bool(flags & _WILL_RETAIN), properties=properties)


def _read_ack(first: int, body: Reader, level: int) -> Ack:
    packet_id = _read_packet_id(body)
    code = 0
    if level == V5 and body.at < body.end:
        code = body.read_integer(size=1)
        if code not in (_PUBLISH_CODES if first in (PUBACK, PUBREC) else _RELEASE_CODES):
            raise MqttProtocolError(PROTOCOL, f"the reason code {code:#04x} is not defined for this acknowledgement")
        if body.at < body.end:
            body.properties("A")
    return Ack(first, packet_id, code)


def _read_subscribe(first: int, body: Reader, level: int) -> Subscribe:
    packet_id = _read_packet_id(body)
    properties = body.properties("S") if level == V5 else NONE
    requests = []
    while body.at < body.end:
        body.count_item()
        text = _read_filter(body)
        options = body.read_integer(size=1)
        qos = options & 3
        no_local = bool(options & 0x04)
        as_published = bool(options & 0x08)
        retain_handling = options >> 4 & 3
        reserved_bits = 0xC0 if level == V5 else 0xFC
        if qos == 3 or retain_handling == 3 or options & reserved_bits:
            raise MqttProtocolError(MALFORMED, f"SUBSCRIBE with the options {options:#04x}")
        requests.append(SubscriptionRequest(text, qos, no_local, as_published, retain_handling))
    if not requests:
        raise MqttProtocolError(PROTOCOL, "SUBSCRIBE without a filter")

    token = next((value for key, value in properties.get(codec.USER_PROPERTY, ()) if key == "token"), "")
    return Subscribe(packet_id, requests, properties.get(codec.SUBSCRIPTION, 0), token)


def _read_unsubscribe(first: int, body: Reader, level: int) -> Unsubscribe:
    packet_id = _read_packet_id(body)
    if level == V5:
        body.properties("U")
    filters = []
    while body.at < body.end:
        body.count_item()
        filters.append(_read_filter(body))
    if not filters:
        raise MqttProtocolError(PROTOCOL, "UNSUBSCRIBE without a filter")
    return Unsubscribe(packet_id, filters)


def _read_ping(first: int, body: Reader, level: int) -> Ping:
    return Ping()


def _read_disconnect(first: int, body: Reader, level: int) -> Disconnect:
    return Disconnect(*_read_code_and_properties(body, "D")) if level == V5 else Disconnect(0, NONE)


def _read_auth(first: int, body: Reader, level: int) -> Auth:
    return Auth(*_read_code_and_properties(body, "X"))


def _read_code_and_properties(body: Reader, packet_letter: str) -> tuple[int, Properties]:
    """Read an optional reason code, followed by optional properties."""
    code = body.read_integer(size=1) if body.at < body.end else 0
    properties = body.properties(packet_letter) if body.at < body.end else NONE
    return code, properties


_READERS: Final[dict[int, Callable[[int, Reader, int], Packet]]] = {
    CONNECT: _read_connect,
    PUBACK: _read_ack,
    PUBREC: _read_ack,
    PUBREL: _read_ack,
    PUBCOMP: _read_ack,
    SUBSCRIBE: _read_subscribe,
    UNSUBSCRIBE: _read_unsubscribe,
    PINGREQ: _read_ping,
    DISCONNECT: _read_disconnect,
    AUTH: _read_auth,
}
_SERVER_PACKETS: Final = frozenset((CONNACK, SUBACK, UNSUBACK, PINGRESP))
