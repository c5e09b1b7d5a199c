"""Encodes and decodes Cable packets.

Numbers are big-endian, and strings are prefixed with their length as a varint::

    4 bits: type │ 2 bits: extra length bytes │ 10 bits and the extra bytes: body length │ body

    CONNECT     u8 version, user, client, password, properties
    CONNACK     u8 code, properties
    MESSAGE     u8 kind, properties, payload
    REQUEST     u16 id, method, properties, payload
    RESPONSE    u16 id, u8 status, properties, payload
    PING, PONG  properties
    CLOSE       u8 code, properties

Properties are a u8 count followed by that many pairs of a u8 key and a string.
"""

from __future__ import annotations

from typing import Final

from relay.errors import RemoteProtocolError
from relay.wire.protobuf_fields import prefix_with_length, read_varint

CONNECT, CONNACK, MESSAGE, REQUEST, RESPONSE, PING, PONG, CLOSE = range(8)
USER, CHANNEL, CLIENT = 1, 2, 3
"""Property keys."""
LENGTH_BITS: Final = 10
PROPERTIES_MAX: Final = 255
NO_PROPERTIES: Final = b"\0"

Properties = dict[int, str]


def packet_size(data: bytes, at: int) -> int:
    """Return the size of the packet at offset ``at``, or 0 if its header is incomplete."""
    first = data[at]
    # Fast path: a body of less than 1 KiB.
    if not first & 0x0C and at + 1 < len(data):
        return 2 + ((first & 3) << 8 | data[at + 1])

    length_bytes = 1 + (first >> 2 & 3)  # those after the first byte
    body_start = at + 1 + length_bytes
    if body_start > len(data):
        return 0
    body_bytes = (first & 3) << 8 * length_bytes | int.from_bytes(data[at + 1 : body_start])
    return 1 + length_bytes + body_bytes


def encode_header(type_: int, body_bytes: int) -> bytes:
    """Encode a packet header."""
    if not body_bytes >> LENGTH_BITS:
        return (type_ << 12 | body_bytes).to_bytes(2)
    extra_bytes = (body_bytes.bit_length() - LENGTH_BITS + 7) // 8
    length_bits = LENGTH_BITS + 8 * extra_bytes
    return ((type_ << 2 | extra_bytes) << length_bits | body_bytes).to_bytes(2 + extra_bytes)


def encode_packet(type_: int, body: bytes = NO_PROPERTIES) -> bytes:
    """Encode a complete packet."""
    return encode_header(type_, len(body)) + body


def encode_text(value: str) -> bytes:
    """Encode a length-prefixed string."""
    return prefix_with_length(value.encode())


def encode_properties(values: Properties) -> bytes:
    """Encode properties, dropping any after the first ``PROPERTIES_MAX``."""
    limited = list(values.items())[:PROPERTIES_MAX]
    return b"%c%b" % (len(limited), b"".join([b"%c%b" % (key, encode_text(value)) for key, value in limited]))


def decode_direct_message(data: bytes) -> tuple[int, str, bytes] | None:
    """Decode a MESSAGE packet addressed to a user. This is a faster alternative to ``Reader``.

    The packet's only property must be a user name shorter than 128 bytes.

    Returns:
        The kind, user and payload, or None for any other packet.
    """
    body_start = 2 + (data[0] >> 2 & 3)
    try:
        property_count = data[body_start + 1]
        property_key = data[body_start + 2]
        user_bytes = data[body_start + 3]
        if data[0] >> 4 != MESSAGE or property_count != 1 or property_key != USER or user_bytes > 127:
            return None

        user_end = body_start + 4 + user_bytes
        if user_end > len(data):
            return None
        return data[body_start], data[body_start + 4 : user_end].decode(), data[user_end:]
    except IndexError, UnicodeDecodeError:
        return None  # ``Reader`` will report the error.


class Reader:
    """Reads the fields of a packet body in order. Raises ``RemoteProtocolError`` for malformed input."""

    __slots__ = ("_data", "_offset", "type")

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._offset = 2 + (data[0] >> 2 & 3)
        self.type = data[0] >> 4

    def read_bytes(self, size: int) -> bytes:
        """Read ``size`` bytes."""
        start = self._offset
        self._offset += size
        if self._offset > len(self._data):
            raise RemoteProtocolError("a field extends past the end of the packet")
        return self._data[start : self._offset]

    def read_byte(self) -> int:
        """Read a u8."""
        return self.read_bytes(1)[0]

    def read_text(self) -> str:
        """Read a length-prefixed string."""
        size, self._offset = read_varint(self._data, self._offset)
        try:
            return self.read_bytes(size).decode()
        except UnicodeDecodeError:
            raise RemoteProtocolError("a string in a packet is not valid UTF-8") from None

    def read_properties(self) -> Properties:
        """Read a list of properties."""
        return {self.read_byte(): self.read_text() for _ in range(self.read_byte())}

    def read_payload(self) -> bytes:
        """Return the rest of the packet, which is its payload."""
        return self._data[self._offset :]
