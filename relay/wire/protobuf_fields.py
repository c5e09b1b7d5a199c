"""A minimal Protocol Buffers codec for the few small messages that protocol adapters need.

It lets them work without the optional protobuf library. Source: https://protobuf.dev/programming-guides/encoding.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from relay.errors import RemoteProtocolError

VARINT: Final = 0
FIXED: Final = {1: 8, 5: 4}
LENGTH: Final = 2
VARINT_BYTES_MAX: Final = 10
ALL_BITS: Final = 0xFFFF_FFFF_FFFF_FFFF


class Malformed(RemoteProtocolError):
    """The data is not valid Protocol Buffers, or not the expected message."""


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the varint at offset ``at`` and the offset after it. Raises ``Malformed``."""
    value = 0
    for index, byte in enumerate(data[at : at + VARINT_BYTES_MAX]):
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value & ALL_BITS, at + index + 1
    raise Malformed("an unterminated varint")


def read_fields(data: bytes) -> Iterator[tuple[int, int | bytes]]:
    """Yield each field's number and value, in order. Raises ``Malformed``."""
    offset = 0
    while offset < len(data):
        key, offset = read_varint(data, offset)
        field_number = key >> 3
        wire_type = key & 7
        if wire_type == VARINT:
            value, offset = read_varint(data, offset)
            yield field_number, value
            continue

        if wire_type == LENGTH:
            size, offset = read_varint(data, offset)
        elif wire_type in FIXED:
            size = FIXED[wire_type]
        else:
            raise Malformed(f"a field of the type {wire_type}")
        offset += size
        if offset > len(data):
            raise Malformed("a field extends past the end of its message")
        yield field_number, data[offset - size : offset]


class FlatMessage:
    """A parsed message without repeated fields. Absent fields are zero or empty. Methods may raise ``Malformed``."""

    __slots__ = ("_fields",)

    def __init__(self, data: bytes) -> None:
        self._fields = dict(read_fields(data))

    def number(self, field: int) -> int:
        """Return a field as a signed integer."""
        value = self._fields.get(field, 0)
        if not isinstance(value, int):
            raise Malformed(f"field {field}: a number expected")
        return value - 2**64 if value >= 2**63 else value

    def data(self, field: int) -> bytes:
        """Return a bytes or string field, undecoded."""
        value = self._fields.get(field, b"")
        if isinstance(value, int):
            raise Malformed(f"field {field}: bytes expected")
        return value


def varint(value: int) -> bytes:
    """Encode a non-negative integer as a varint."""
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


def prefix_with_length(data: bytes) -> bytes:
    """Prefix ``data`` with its length."""
    return varint(len(data)) + data


def encode_flat_message(*fields: tuple[int, int | bytes]) -> bytes:
    """Encode (number, value) pairs as a message, omitting zero and empty values."""
    parts = []
    for field, value in fields:
        if not value:
            continue
        if isinstance(value, int):
            parts.append(varint(field << 3 | VARINT) + varint(value & ALL_BITS))
        else:
            parts.append(varint(field << 3 | LENGTH) + prefix_with_length(value))
    return b"".join(parts)
