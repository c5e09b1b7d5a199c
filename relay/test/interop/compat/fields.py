"""Encodings that several protocols share: integers, length-prefixed bytes, varints and protobuf fields."""

from __future__ import annotations


class Cursor:
    """Reads big-endian fields from the start of a frame."""

    def __init__(self, data: bytes) -> None:
        self.rest = data

    def take(self, count: int) -> bytes:
        assert count <= len(self.rest), f"{count} bytes are wanted of {self.rest[:40]!r}"
        taken = self.rest[:count]
        self.rest = self.rest[count:]
        return taken

    def number(self, width: int) -> int:
        return int.from_bytes(self.take(width))

    def counted(self, width: int) -> bytes:
        """Read bytes that are prefixed with their length."""
        return self.take(self.number(width))

    def varint(self) -> int:
        value = shift = 0
        while (byte := self.number(1)) & 0x80:
            value |= (byte & 0x7F) << shift
            shift += 7
        return value | byte << shift


def counted(width: int, data: bytes) -> bytes:
    """Prefix ``data`` with its length."""
    return len(data).to_bytes(width) + data


def varint(value: int) -> bytes:
    """Encode as LEB128. A negative value uses 64-bit two's complement."""
    value &= (1 << 64) - 1
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes([*out, value])


def protobuf(fields: dict[int, int | bytes]) -> bytes:
    """Encode a proto3 message, omitting fields that are 0 or empty."""
    return b"".join(
        varint(number << 3 | 2) + varint(len(value)) + value
        if isinstance(value, bytes)
        else varint(number << 3) + varint(value)
        for number, value in fields.items()
        if value
    )


def fields_of(message: bytes) -> tuple[dict[int, int], dict[int, bytes]]:
    """Decode a protobuf message into its signed integer fields and its byte fields."""
    cursor = Cursor(message)
    numbers = {}
    strings = {}
    while cursor.rest:
        number, kind = divmod(cursor.varint(), 8)
        assert kind in (0, 2), f"wire type {kind}"
        value = cursor.varint()
        if kind == 2:
            strings[number] = cursor.take(value)
        else:
            numbers[number] = value - (value >> 63 << 64)
    return numbers, strings
