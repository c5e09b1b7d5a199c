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
from relay.wire.protobuf_fields import read_varint, sized

CONNECT, CONNACK, MESSAGE, REQUEST, RESPONSE, PING, PONG, CLOSE = range(8)
USER, CHANNEL, CLIENT = 1, 2, 3
"""Property keys."""
LENGTH_BITS: Final = 10
PROPERTIES_MAX: Final = 255
NO_PROPERTIES: Final = b"\0"

Properties = dict[int, str]


def size_of(data: bytes, at: int) -> int:
    """Return the size of the packet at offset ``at``, or 0 if its header is incomplete."""
    first = data[at]
    # Fast path: a body of less than 1 KiB.
    if not first & 0x0C and at + 1 < len(data):
        return 2 + ((first & 3) << 8 | data[at + 1])
    end = at + 2 + (first >> 2 & 3)
    if end > len(data):
        return 0
    return end - at + ((first & 3) << 8 * (end - at - 1) | int.from_bytes(data[at + 1 : end]))


def head(type_: int, body_bytes: int) -> bytes:
    """Encode a packet header."""
    if not body_bytes >> LENGTH_BITS:
        return (type_ << 12 | body_bytes).to_bytes(2)
    more = -(-(body_bytes.bit_length() - LENGTH_BITS) // 8)
    return ((type_ << 2 | more) << LENGTH_BITS + 8 * more | body_bytes).to_bytes(2 + more)


def packet(type_: int, body: bytes = NO_PROPERTIES) -> bytes:
    """Encode a complete packet."""
    return head(type_, len(body)) + body


def text(value: str) -> bytes:
    """Encode a length-prefixed string."""
    return sized(value.encode())


def properties(found: Properties) -> bytes:
    """Encode properties, dropping any after the first ``PROPERTIES_MAX``."""
    limited = list(found.items())[:PROPERTIES_MAX]
    return b"%c%b" % (len(limited), b"".join([b"%c%b" % (key, text(value)) for key, value in limited]))


def to_user(data: bytes) -> tuple[int, str, bytes] | None:
    """Decode a MESSAGE packet addressed to a user. This is a faster alternative to ``Reader``.

    The packet's only property must be a user name shorter than 128 bytes.

    Returns:
        The kind, user and payload, or None for any other packet.
    """
    at = 2 + (data[0] >> 2 & 3)
    try:
        end = at + 4 + data[at + 3]
        if data[0] >> 4 != MESSAGE or data[at + 1] != 1 or data[at + 2] != USER or data[at + 3] > 127:
            return None
        return (data[at], data[at + 4 : end].decode(), data[end:]) if end <= len(data) else None
    except (IndexError, UnicodeDecodeError):
        return None  # ``Reader`` will report the error.


class Reader:
    """Reads the fields of a packet body in order. Raises ``RemoteProtocolError`` for malformed input."""

    __slots__ = ("_at", "_data", "type")

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 2 + (data[0] >> 2 & 3)
        self.type = data[0] >> 4

    def data(self, size: int) -> bytes:
        """Read ``size`` bytes."""
        start = self._at
        self._at += size
        if self._at > len(self._data):
            raise RemoteProtocolError("a field extends past the end of the packet")
        return self._data[start : self._at]

    def byte(self) -> int:
        """Read a u8."""
        return self.data(1)[0]

    def text(self) -> str:
        """Read a length-prefixed string."""
        size, self._at = read_varint(self._data, self._at)
        try:
            return self.data(size).decode()
        except UnicodeDecodeError:
            raise RemoteProtocolError("a string in a packet is not valid UTF-8") from None

    def properties(self) -> Properties:
        """Read a list of properties."""
        return {self.byte(): self.text() for _ in range(self.byte())}

    def rest(self) -> bytes:
        """Return the rest of the packet, which is its payload."""
        return self._data[self._at :]
