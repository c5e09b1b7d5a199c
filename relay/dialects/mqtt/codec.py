"""Encodes and decodes MQTT's integers, strings and properties (MQTT 5 sections 1.5 and 2.2.2).

    u8, u16, u32  big-endian
    length        a variable byte integer: 7 bits per byte, lowest first; the top bit means that more follow
    text          u16 length, UTF-8
    binary        u16 length, bytes
    properties    length, then (identifier, value) pairs

To support another property, add it to ``PROPERTIES``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from relay.dialects.mqtt.codes import BAD_ALIAS, MALFORMED, PROTOCOL, TOO_LARGE, MqttLimitError, MqttProtocolError

LENGTH_MAX: Final = 268_435_455
TEXT_BYTES_MAX: Final = 65_535

PAYLOAD_FORMAT: Final = 0x01
EXPIRY: Final = 0x02
CONTENT_TYPE: Final = 0x03
RESPONSE_TOPIC: Final = 0x08
CORRELATION: Final = 0x09
SUBSCRIPTION: Final = 0x0B
SESSION_EXPIRY: Final = 0x11
ASSIGNED_ID: Final = 0x12
KEEP_ALIVE: Final = 0x13
METHOD: Final = 0x15
DATA: Final = 0x16
REQUEST_PROBLEM_INFO: Final = 0x17
WILL_DELAY: Final = 0x18
REQUEST_RESPONSE_INFO: Final = 0x19
RESPONSE_INFO: Final = 0x1A
OTHER_SERVER: Final = 0x1C
REASON: Final = 0x1F
RECEIVE_MAX: Final = 0x21
ALIAS_MAX: Final = 0x22
ALIAS: Final = 0x23
USER_PROPERTY: Final = 0x26
PACKET_MAX: Final = 0x27

Properties = dict[int, Any]
"""Property values by identifier, which determines their type.

``USER_PROPERTY`` (user properties) holds a list of pairs.
"""
NONE: Final[Properties] = {}


class Reader:
    """Reads fields from ``data[at:end]``. Every method raises ``MqttProtocolError`` for truncated input.

    Args:
        items_max: The most filters and user properties that the packet may have, or 0 for no limit.
    """

    __slots__ = ("_item_count", "_items_max", "at", "data", "end")

    def __init__(self, data: bytes, at: int = 0, end: int | None = None, items_max: int = 0) -> None:
        self.data = data
        self.at = at
        self.end = len(data) if end is None else end
        self._items_max = items_max
        self._item_count = 0

    def count_item(self) -> None:
        """Count a filter or a user property. A packet is handled in one piece, and has space for 200,000 of them."""
        self._item_count += 1
        if 0 < self._items_max < self._item_count:
            text = f"a packet may have {self._items_max} filters and user properties (mqtt.packet_items_max)"
            raise MqttLimitError(TOO_LARGE, text)

    def read_bytes(self, size: int) -> bytes:
        """Read ``size`` bytes."""
        at = self.at
        self.at = at + size
        if self.at > self.end:
            raise MqttProtocolError(MALFORMED, "a packet ends inside a field")
        return self.data[at : self.at]

    def read_integer(self, size: int) -> int:
        """Read an unsigned integer of ``size`` bytes."""
        return int.from_bytes(self.read_bytes(size))

    def length(self) -> int:
        """Read a variable byte integer, which must be in its shortest form."""
        value = 0
        for index in range(4):
            byte = self.read_bytes(1)[0]
            value |= (byte & 0x7F) << 7 * index
            if not byte & 0x80:
                if index and not byte:
                    break
                return value
        raise MqttProtocolError(MALFORMED, "a length has more than four bytes")

    def binary(self) -> bytes:
        """Read length-prefixed bytes."""
        return self.read_bytes(self.read_integer(size=2))

    def text(self) -> str:
        """Read a length-prefixed string."""
        return text_of(self.binary())

    def rest(self) -> bytes:
        """Read all remaining bytes."""
        return self.read_bytes(self.end - self.at)

    def finish(self) -> None:
        """Check that no bytes remain."""
        if self.at != self.end:
            raise MqttProtocolError(MALFORMED, f"a packet has {self.end - self.at} bytes after its last field")

    def properties(self, packet_letter: str) -> Properties:
        """Read a property list. ``packet_letter`` is the packet's letter in ``PROPERTIES``."""
        size = self.length()
        if not size:
            return NONE

        inner = Reader(self.data, self.at, self.at + size)
        self.read_bytes(size)
        values: Properties = {}
        while inner.at < inner.end:
            identifier = inner.length()
            definition = PROPERTIES.get(identifier)
            if definition is None:
                raise MqttProtocolError(MALFORMED, f"property {identifier} is unknown")
            read, allowed_packets = definition
            if packet_letter not in allowed_packets:
                raise MqttProtocolError(PROTOCOL, f"property {identifier} is not allowed in this packet")

            value = read(inner)
            if identifier == USER_PROPERTY:
                self.count_item()
                values.setdefault(USER_PROPERTY, []).append(value)
            elif identifier in values:
                raise MqttProtocolError(PROTOCOL, f"property {identifier} is repeated")
            else:
                values[identifier] = value
        return values


def text_of(data: bytes) -> str:
    """Decode an MQTT string. Raises ``MqttProtocolError`` for invalid UTF-8 or U+0000."""
    try:
        text = data.decode()
    except UnicodeDecodeError:
        raise MqttProtocolError(MALFORMED, "a string is not valid UTF-8") from None
    if "\0" in text:
        raise MqttProtocolError(MALFORMED, "a string contains U+0000")
    return text


def _read_flag(reader: Reader) -> int:
    value = reader.read_integer(size=1)
    if value > 1:
        raise MqttProtocolError(PROTOCOL, f"a property must be 0 or 1, not {value}")
    return value


def _positive_integer_reader(size: int, reason: int = PROTOCOL) -> Callable[[Reader], int]:
    def read(reader: Reader) -> int:
        value = reader.read_integer(size) if size else reader.length()
        if not value:
            raise MqttProtocolError(reason, "a property is 0, which is not allowed")
        return value

    return read


def _integer_reader(size: int) -> Callable[[Reader], int]:
    return lambda reader: reader.read_integer(size)


def _read_response_topic(reader: Reader) -> str:
    text = reader.text()
    if not text or "+" in text or "#" in text:
        raise MqttProtocolError(PROTOCOL, f"{text!r} is not a valid response topic")
    return text


def _read_user_property(reader: Reader) -> tuple[str, str]:
    return reader.text(), reader.text()


PROPERTIES: Final[dict[int, tuple[Callable[[Reader], Any], str]]] = {
    PAYLOAD_FORMAT: (_read_flag, "PW"),
    EXPIRY: (_integer_reader(4), "PW"),
    CONTENT_TYPE: (Reader.text, "PW"),
    RESPONSE_TOPIC: (_read_response_topic, "PW"),
    CORRELATION: (Reader.binary, "PW"),
    SUBSCRIPTION: (_positive_integer_reader(0), "S"),
    SESSION_EXPIRY: (_integer_reader(4), "CD"),
    METHOD: (Reader.text, "CX"),
    DATA: (Reader.binary, "CX"),
    REQUEST_PROBLEM_INFO: (_read_flag, "C"),
    WILL_DELAY: (_integer_reader(4), "W"),
    REQUEST_RESPONSE_INFO: (_read_flag, "C"),
    REASON: (Reader.text, "ADX"),
    RECEIVE_MAX: (_positive_integer_reader(2), "C"),
    ALIAS_MAX: (_integer_reader(2), "C"),
    ALIAS: (_positive_integer_reader(2, BAD_ALIAS), "P"),
    USER_PROPERTY: (_read_user_property, "CPWSUADX"),
    PACKET_MAX: (_positive_integer_reader(4), "C"),
    # Only a server sends these.
    **dict.fromkeys((ASSIGNED_ID, KEEP_ALIVE, RESPONSE_INFO, 28, 36, 37, 40, 41, 42), (Reader.rest, "")),
}
"""Maps each property to the function that reads it, and to letters for the packets in which a client may send it.

The letters are C (CONNECT), P (PUBLISH), W (the will), S (SUBSCRIBE), U (UNSUBSCRIBE), A (the four acknowledgements), D
(DISCONNECT) and X (AUTH).
"""

# --- writing ------------------------------------------------------------------------------------------------------

SHORT: Final = tuple(bytes((size,)) for size in range(128))
"""Precomputed one-byte lengths."""
_SIZES: Final = {
    PAYLOAD_FORMAT: 1,
    EXPIRY: 4,
    SESSION_EXPIRY: 4,
    KEEP_ALIVE: 2,
    REQUEST_PROBLEM_INFO: 1,
    WILL_DELAY: 4,
    REQUEST_RESPONSE_INFO: 1,
    RECEIVE_MAX: 2,
    ALIAS_MAX: 2,
    ALIAS: 2,
    PACKET_MAX: 4,
}
"""The size in bytes of each integer property."""


def length(size: int) -> bytes:
    """Encode a variable byte integer."""
    if size < 128:
        return SHORT[size]
    if size < 16_384:
        return ((size & 0x7F | 0x80) << 8 | size >> 7).to_bytes(2, "big")
    encoded = bytearray()
    while size > 127:
        encoded.append(size & 0x7F | 0x80)
        size >>= 7
    encoded.append(size)
    return bytes(encoded)


def packet(first: int, *parts: bytes) -> bytes:
    """Encode a complete packet from its first byte and its body parts."""
    body = b"".join(parts)
    return bytes((first,)) + length(len(body)) + body


def binary(data: bytes) -> bytes:
    """Encode length-prefixed bytes."""
    return len(data).to_bytes(2) + data


def text(value: str) -> bytes:
    """Encode a length-prefixed string, truncating it if it is too long."""
    data = value.encode()
    if len(data) > TEXT_BYTES_MAX:
        data = data[:TEXT_BYTES_MAX].decode(errors="ignore").encode()
    return binary(data)


def properties(values: Properties) -> bytes:
    """Encode a property list with its length prefix."""
    inner = encode_property_entries(values)
    return length(len(inner)) + inner


def encode_property_entries(values: Properties) -> bytes:
    """Encode a property list without its length prefix."""
    parts = []
    for identifier, value in values.items():
        if identifier == USER_PROPERTY:
            parts += [b"\x26" + text(key) + text(item) for key, item in value]
            continue

        size = _SIZES.get(identifier)
        if size is not None:
            encoded = value.to_bytes(size)
        elif identifier == SUBSCRIPTION:
            encoded = length(value)
        else:
            encoded = text(value) if isinstance(value, str) else binary(value)
        parts.append(bytes((identifier,)) + encoded)
    return b"".join(parts)
