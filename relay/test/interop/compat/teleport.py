"""A peer that speaks versions 3 to 5 of the Teleport protocol, and versions 6 and 7 of erpc.

::

    u32 size of all | 'f' (3), 'r' (4) | u8 count, ids of filters | through the filters:
        seq | u8 type | route | status (6, 7) | metadata | u8 codec | body

======  =====================  ===============  ===============  =====================================
        seq                    length of route  of the metadata  error
======  =====================  ===============  ===============  =====================================
3       u64                    u32              u32              X-Reply-Error: code, message, detail
3-late  u32 length, decimal    u32              u32              X-Reply-Error: code, message, reason
4       u16 length, decimal    u16              u16              likewise
5       u8 length, base 36     u8               u16              likewise
6, 7    u8 length, base 36     u8               u16              status: code, msg, cause
======  =====================  ===============  ===============  =====================================
"""

from __future__ import annotations

import gzip
import hashlib
import json
import string
import zlib
from typing import Any, Final
from urllib.parse import parse_qsl, quote

import attrs

from relay.test.interop.compat.fields import Cursor, counted
from relay.test.interop.compat.pipes import Pipe

CALL, REPLY, PUSH, AUTH_CALL, AUTH_REPLY = 1, 2, 3, 4, 5
ERROR: Final = "X-Reply-Error"
LAYOUTS: Final = {
    "3": (b"f", 8, 4, 4),
    "3-late": (b"f", 4, 4, 4),
    "4": (b"r", 2, 2, 2),
    "5": (b"", 1, 1, 2),
    "6": (b"", 1, 1, 2),
    "7": (b"", 1, 1, 2),
}
"""The protocol's byte, and the bytes for seq and for the lengths of route and metadata."""
STATUS: Final = ("6", "7")


@attrs.frozen
class Message:
    """One frame. ``code``, ``text`` and ``cause`` are its error, however the version writes that."""

    type: int
    seq: int = 0
    route: str = ""
    body: bytes = b""
    codec: str = "j"
    metadata: dict[str, str] = attrs.Factory(dict)
    filters: str = ""
    code: int = 0
    text: str = ""
    cause: str = ""


def pack(message: Message, version: str) -> bytes:
    """Its bytes."""
    mark, seq_bytes, route_bytes, metadata_bytes = LAYOUTS[version]
    if version == "3":
        inner = message.seq.to_bytes(8)
    else:
        inner = counted(seq_bytes, (_base36(message.seq) if seq_bytes == 1 else str(message.seq)).encode())
    inner += bytes([message.type]) + counted(route_bytes, message.route.encode())
    metadata = dict(message.metadata)
    if version in STATUS:
        details = {"msg": message.text, "cause": message.cause} if message.code else {}
        inner += counted(2, _query({"code": str(message.code), **details}))
    elif message.code:
        cause = {_cause(version): message.cause} if message.cause else {}
        metadata[ERROR] = json.dumps({"code": message.code, "message": message.text, **cause}, separators=(",", ":"))
    inner += counted(metadata_bytes, _query(metadata)) + message.codec.encode() + message.body
    for filter_id in reversed(message.filters):
        inner = inner + hashlib.md5(inner).digest() if filter_id == "m" else _gzip(inner, version)
    rest = mark + counted(1, message.filters.encode()) + inner
    return (4 + len(rest)).to_bytes(4) + rest


def unpack(data: bytes, version: str) -> Message:
    """One whole frame."""
    mark, seq_bytes, route_bytes, metadata_bytes = LAYOUTS[version]
    cursor = Cursor(data[4:])
    assert cursor.take(len(mark)) == mark, data[:40]
    filters = cursor.counted(1).decode()
    inner = cursor.rest
    for filter_id in filters:
        if filter_id == "m":
            inner, digest = inner[:-16], inner[-16:]
            assert hashlib.md5(inner).digest() == digest, "check failed"
        else:
            inner = zlib.decompressobj(31).decompress(inner) if version == "3" else gzip.decompress(inner)
    cursor = Cursor(inner)
    seq = cursor.number(8) if version == "3" else int(cursor.counted(seq_bytes), 36 if seq_bytes == 1 else 10)
    kind = cursor.number(1)
    route = cursor.counted(route_bytes).decode()
    status = _pairs(cursor.counted(2)) if version in STATUS else {}
    metadata = _pairs(cursor.counted(metadata_bytes))
    error: tuple[int, str, str] = int(status.get("code", 0)), status.get("msg", ""), status.get("cause", "")
    if version not in STATUS and ERROR in metadata:
        details = json.loads(metadata.pop(ERROR))
        assert set(details) <= {"code", "message", _cause(version)}, details
        error = details["code"], details["message"], details.get(_cause(version), "")
    codec = cursor.take(1).decode()
    return Message(kind, seq, route, cursor.rest, codec, metadata, filters, *error)


def size(data: bytes) -> int | None:
    """Of the first frame."""
    return int.from_bytes(data[:4]) if len(data) >= 4 else None


class Teleport:
    """On a connection."""

    def __init__(self, pipe: Pipe, version: str) -> None:
        self.pipe = pipe
        self.version = version
        self.seq = -1 if version == "3" else 0

    async def send(self, kind: int, route: str, body: bytes = b"", **more: Any) -> int:
        """A message with the next seq, which is returned."""
        self.seq += 1
        await self.pipe.send(pack(Message(kind, self.seq, route, body, **more), self.version))
        return self.seq

    async def receive(self) -> Message:
        """The next message."""
        return unpack(await self.pipe.frame(size), self.version)

    async def call(self, route: str, body: bytes = b"", **more: Any) -> Message:
        """The reply, which has to be next."""
        seq = await self.send(CALL, route, body, **more)
        reply = await self.receive()
        assert (reply.type, reply.seq, reply.filters) == (REPLY, seq, more.get("filters", "")), reply
        if self.version in ("3", *STATUS):
            assert reply.route == (route if self.version == "3" else ""), reply
        return reply

    async def reply(self, call: Message, body: bytes = b"", **more: Any) -> None:
        """Answer a call of the other side."""
        assert call.type == CALL, call
        route = "" if self.version in STATUS else call.route
        codec = "\0" if self.version in STATUS and more.get("code") else call.codec
        message = Message(REPLY, call.seq, route, body, codec, filters=call.filters, **more)
        await self.pipe.send(pack(message, self.version))

    async def authenticate(self, proof: str) -> Message:
        """The AUTH_REPLY."""
        await self.send(AUTH_CALL, "", proof.encode(), codec="s")
        reply = await self.receive()
        assert reply.type == AUTH_REPLY, reply
        return reply


def _cause(version: str) -> str:
    return "detail" if version == "3" else "reason"


def _base36(number: int) -> str:
    if number < 0:
        return "-" + _base36(-number)
    return (_base36(number // 36) if number >= 36 else "") + (string.digits + string.ascii_lowercase)[number % 36]


def _query(pairs: dict[str, str]) -> bytes:
    return "&".join(f"{quote(key, '*')}={quote(value, '*')}" for key, value in pairs.items()).encode()


def _pairs(query: bytes) -> dict[str, str]:
    return dict(parse_qsl(query.decode(), keep_blank_values=True))


def _gzip(data: bytes, version: str) -> bytes:
    """Version 3 flushes the stream and does not end it."""
    packer = zlib.compressobj(5, wbits=31)
    return packer.compress(data) + packer.flush(zlib.Z_SYNC_FLUSH if version == "3" else zlib.Z_FINISH)
