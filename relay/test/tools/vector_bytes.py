"""Builds protocol frames byte by byte, and defines the structure of test vectors.

It deliberately avoids ``relay.wire``, because ``make_vectors`` uses it to write the reference for that package's
encoders.
"""

from __future__ import annotations

from typing import Any

Vector = dict[str, Any]


def frame(
    kind: int,
    name: bytes = b"",
    fields: bytes = b"",
    body: bytes = b"",
    *,
    codec: int = 0,
    flags: int = 0,
    seq: int = 0,
    reserved: int = 0,
) -> bytes:
    """Build a frame without its length prefix: the 12-byte header, name, fields and body (section 2)."""
    header = bytes((kind, codec, flags >> 8, flags & 0xFF))
    header += bytes((seq >> 24 & 0xFF, seq >> 16 & 0xFF, seq >> 8 & 0xFF, seq & 0xFF))
    header += bytes((len(name), reserved, len(fields) >> 8, len(fields) & 0xFF))
    assert len(header) == 12
    return header + name + fields + body


def field(number: int, value: bytes) -> bytes:
    """Build a field: its ID, a two-byte length and the value."""
    return bytes((number, len(value) >> 8, len(value) & 0xFF)) + value


def pair(key: bytes, value: bytes) -> bytes:
    """Build a map entry: a one-byte length and the key, then a two-byte length and the value."""
    return bytes((len(key),)) + key + bytes((len(value) >> 8, len(value) & 0xFF)) + value


def sized(data: bytes) -> bytes:
    """Prefix a frame with its four-byte length, as in a stream."""
    size = len(data)
    return bytes((size >> 24, size >> 16 & 0xFF, size >> 8 & 0xFF, size & 0xFF)) + data


def good(
    name: str,
    description: str,
    message: dict[str, Any],
    binary: bytes | None = None,
    text: str | None = None,
    **more: Any,
) -> Vector:
    """Build a vector for a valid frame."""
    vector: Vector = {"name": name, "description": description, "message": message}
    if binary is not None:
        vector["binary"] = binary.hex()
    if text is not None:
        vector["json"] = text
    return vector | more


def bad(
    name: str,
    description: str,
    binary: bytes | None = None,
    text: str | None = None,
    **more: Any,
) -> Vector:
    """Build a vector for a frame that violates the protocol."""
    vector: Vector = {"name": name, "description": description, "error": "protocol"}
    if binary is not None:
        vector["binary"] = binary.hex()
    if text is not None:
        vector["json"] = text
    return vector | more


def stream(name: str, description: str, data: bytes | str, messages: list[Vector], **more: Any) -> Vector:
    """Build a vector for a binary stream, given as bytes or in hex."""
    data = bytes.fromhex(data) if isinstance(data, str) else data
    return {"name": name, "description": description, "messages": messages, "stream": data.hex(), **more}


def lines(name: str, description: str, text: str, messages: list[Vector], **more: Any) -> Vector:
    """Build a vector for a stream of JSON lines."""
    return {"name": name, "description": description, "messages": messages, "lines": text, **more}


def inline(kind: str, body: bytes) -> str:
    """Return a JSON frame that has only a kind and an inline body."""
    return f'{{"kind":"{kind}","body":{body.decode()}}}'
