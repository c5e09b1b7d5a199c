"""The packets of Cable. Numbers are big-endian, a text has its length before it as a varint.

    4 bits type │ 2 bits: further bytes of the length │ 10 bits and those bytes: the length of the body │ body

==========  ============================================================
CONNECT     u8 version, user, client, password, properties
CONNACK     u8 code, properties
MESSAGE     u8 kind, properties, payload
REQUEST     u16 id, method, properties, payload
RESPONSE    u16 id, u8 status, properties, payload
PING, PONG  properties
CLOSE       u8 code, properties
==========  ============================================================

Properties are a u8 count, and for each a u8 key and a text.
"""

from __future__ import annotations

from typing import Final

from relay.errors import RemoteProtocolError
from relay.wire.protobuf_fields import read_varint, sized

CONNECT, CONNACK, MESSAGE, REQUEST, RESPONSE, PING, PONG, CLOSE = range(8)
USER, CHANNEL, CLIENT = 1, 2, 3
"""Keys of properties."""
LENGTH_BITS: Final = 10
PROPERTIES_MAX: Final = 255
NO_PROPERTIES: Final = b"\0"

Properties = dict[int, str]


def size_of(data: bytes, at: int) -> int:
    """Of the packet that begins there; 0: its head is not all there."""
    first = data[at]
    # Fast path: a body of less than 1 KiB.
    if not first & 0x0C and at + 1 < len(data):
        return 2 + ((first & 3) << 8 | data[at + 1])
    end = at + 2 + (first >> 2 & 3)
    if end > len(data):
        return 0
    return end - at + ((first & 3) << 8 * (end - at - 1) | int.from_bytes(data[at + 1 : end]))


def head(type_: int, body_bytes: int) -> bytes:
    """What stands before a body."""
    if not body_bytes >> LENGTH_BITS:
        return (type_ << 12 | body_bytes).to_bytes(2)
    more = -(-(body_bytes.bit_length() - LENGTH_BITS) // 8)
    return ((type_ << 2 | more) << LENGTH_BITS + 8 * more | body_bytes).to_bytes(2 + more)


def packet(type_: int, body: bytes = NO_PROPERTIES) -> bytes:
    """All of one."""
    return head(type_, len(body)) + body


def text(value: str) -> bytes:
    """As it is written."""
    return sized(value.encode())


def properties(found: Properties) -> bytes:
    """As they are written; of too many the first."""
    some = list(found.items())[:PROPERTIES_MAX]
    return b"%c%b" % (len(some), b"".join([b"%c%b" % (key, text(value)) for key, value in some]))


def to_user(data: bytes) -> tuple[int, str, bytes] | None:
    """Kind, user and payload of a MESSAGE whose one property is a user of less than 128 bytes, quicker than by a
    ``Reader``; None for other packets."""
    at = 2 + (data[0] >> 2 & 3)
    try:
        end = at + 4 + data[at + 3]
        if data[0] >> 4 != MESSAGE or data[at + 1] != 1 or data[at + 2] != USER or data[at + 3] > 127:
            return None
        return (data[at], data[at + 4 : end].decode(), data[end:]) if end <= len(data) else None
    except (IndexError, UnicodeDecodeError):
        return None  # a ``Reader`` says what is wrong


class Reader:
    """The body of a packet, part by part; all of it raises ``RemoteProtocolError``."""

    __slots__ = ("_at", "_data", "type")

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 2 + (data[0] >> 2 & 3)
        self.type = data[0] >> 4

    def data(self, size: int) -> bytes:
        """So many bytes."""
        start = self._at
        self._at += size
        if self._at > len(self._data):
            raise RemoteProtocolError("a part of a packet ends behind it")
        return self._data[start : self._at]

    def byte(self) -> int:
        """A u8."""
        return self.data(1)[0]

    def text(self) -> str:
        """A text."""
        size, self._at = read_varint(self._data, self._at)
        try:
            return self.data(size).decode()
        except UnicodeDecodeError:
            raise RemoteProtocolError("a text of a packet is not UTF-8") from None

    def properties(self) -> Properties:
        """Properties."""
        return {self.byte(): self.text() for _ in range(self.byte())}

    def rest(self) -> bytes:
        """The payload."""
        return self._data[self._at :]
