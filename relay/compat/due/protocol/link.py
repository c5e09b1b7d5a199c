"""Encodes and decodes the frames exchanged between due's gateways and nodes.

The side that makes requests opens the connection and starts with a handshake. Numbers are big-endian::

    u32 size of the rest │ u8 header │ u8 route │ u64 seq │ body

Header bit 0x80 marks a heartbeat, which has no route, seq or body. Bit 0x40 means "disconnect afterwards". A reply
repeats the route and seq of its request, followed by a u16 code and the result. A request with seq 0 expects no reply.
``LAYOUTS`` describes the request bodies.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from struct import Struct
from struct import error as TooShort  # noqa: N812 - it is a class
from typing import Final

import msgspec

from relay.dialects.length_prefixed import decode_utf8
from relay.errors import FrameTooLarge, RemoteProtocolError

HANDSHAKE, BIND, UNBIND, GET_IP, STAT, IS_ONLINE, DISCONNECT, PUSH, MULTICAST = range(1, 10)
BROADCAST, PUBLISH, SUBSCRIBE, UNSUBSCRIBE, TRIGGER, DELIVER, GET_STATE, SET_STATE = range(10, 18)
OK, NOT_FOUND, FAILED = range(3)
GATE, NODE = 1, 2
"""Values of ``kind`` in a handshake."""
CONNECTION, USER = 1, 2
"""Values of ``kind`` in requests that address clients: the targets are connection IDs or user IDs."""
CONNECTED, BOUND, DISCONNECTED = 1, 2, 3
"""Values of ``kind`` in a trigger request, which reports a connection event. due's name for ``BOUND`` is Reconnect."""
STATES: Final = ("shut", "work", "busy", "hang")
"""State names, indexed by the ``kind`` of ``SET_STATE``."""

HEARTBEAT: Final = bytes.fromhex("00000001 80")
HEARTBEAT_BIT: Final = 0x80
DISCONNECT_BIT: Final = 0x40
SIZE: Final = Struct(">I")
HEAD: Final = Struct(">IBBQ")
CODE: Final = Struct(">H")
ID: Final = Struct(">q")
BYTE: Final = Struct(">B")

LAYOUTS: Final = {
    HANDSHAKE: ("kind", "text"),
    BIND: ("target", "uid"),
    UNBIND: ("uid",),
    GET_IP: ("kind", "target"),
    STAT: ("kind",),
    IS_ONLINE: ("kind", "target"),
    DISCONNECT: ("kind", "target", "force"),
    PUSH: ("kind", "target", "frame"),
    MULTICAST: ("kind", "targets", "frame"),
    BROADCAST: ("kind", "frame"),
    PUBLISH: ("short text", "frame"),
    SUBSCRIBE: ("kind", "targets", "text"),
    UNSUBSCRIBE: ("kind", "targets", "text"),
    TRIGGER: ("kind", "target", "uid unless 0"),
    DELIVER: ("target", "uid", "frame"),
    GET_STATE: (),
    SET_STATE: ("kind",),
}
"""The fields of each request.

A ``text`` or ``frame`` field occupies the rest of the body. A ``short text`` field starts with a u8 length, and a
``targets`` field starts with a u16 count.
"""
NUMERIC_FIELDS: Final = {"kind": BYTE, "force": BYTE, "target": ID, "uid": ID}


class Request(msgspec.Struct, gc=False):
    """A request between a gateway and a node. Only the fields that ``LAYOUTS`` lists for its route are used.

    Attributes:
        frame: A client frame, including its size prefix.
        disconnect_after: Whether to disconnect the recipients after delivery.
    """

    route: int
    seq: int = 0
    kind: int = 0
    target: int = 0
    uid: int = 0
    frame: bytes = b""
    targets: tuple[int, ...] = ()
    text: str = ""
    force: int = 0
    disconnect_after: bool = False


class LinkFrameDecoder:
    """Splits a link's incoming bytes into frames, dropping heartbeats.

    By default, an oversized frame raises ``FrameTooLarge``. If the ``too_large`` callback is given, it is called with
    the error instead. The frame is then skipped, unless the callback raises.
    """

    def __init__(self, frame_bytes_max: int, too_large: Callable[[FrameTooLarge], None] | None = None) -> None:
        self._frame_bytes_max = frame_bytes_max
        self._buffer = bytearray()
        self._skipping_bytes = 0
        self._too_large = too_large

    def receive(self, data: bytes) -> Iterator[bytes]:
        """Yield the frames that ``data`` completes, each with a full header. Raises ``RemoteProtocolError``."""
        buffer = self._buffer
        buffer += data
        while True:
            if self._skipping_bytes:
                skipped = min(self._skipping_bytes, len(buffer))
                self._skipping_bytes -= skipped
                del buffer[:skipped]

            if len(buffer) < SIZE.size:
                return
            size = SIZE.size + SIZE.unpack_from(buffer)[0]
            if size > self._frame_bytes_max:
                limit = self._frame_bytes_max
                error = FrameTooLarge(f"a frame of {size} bytes; at most {limit} are allowed (limits.frame_bytes_max)")
                if self._too_large is None:
                    raise error
                self._too_large(error)
                self._skipping_bytes = size
                continue

            if len(buffer) < size:
                return
            frame = bytes(buffer[:size])
            del buffer[:size]
            if size > SIZE.size and not frame[SIZE.size] & HEARTBEAT_BIT:
                if size < HEAD.size:
                    raise RemoteProtocolError(f"a frame of {size} bytes has no room for route and seq")
                yield frame


def read(frame: bytes) -> Request:
    """Decode a request, or only its header if the route is unknown. Raises ``RemoteProtocolError``."""
    _, header, route, seq = HEAD.unpack_from(frame)
    request = Request(route, seq, disconnect_after=bool(header & DISCONNECT_BIT))
    offset = HEAD.size
    try:
        for field in LAYOUTS.get(route, ()):
            offset = _read_field(request, field, frame, offset)
    except TooShort:
        offset = -1
    if offset != len(frame) and route in LAYOUTS:
        raise RemoteProtocolError(f"a request on route {route} cannot have {len(frame)} bytes")
    return request


def write(request: Request) -> bytes:
    """Encode a request."""
    body = b"".join([_encode_field(request, field) for field in LAYOUTS[request.route]])
    return _encode_frame(DISCONNECT_BIT if request.disconnect_after else 0, request, body)


def encode_reply(request: Request, code: int, result: bytes = b"") -> bytes:
    """Encode the reply to ``request``."""
    return _encode_frame(0, request, CODE.pack(code) + result)


def encode_count(count: int) -> bytes:
    """Encode a count as a result. Zero is encoded as an empty result."""
    return ID.pack(count) if count else b""


def _encode_frame(header: int, request: Request, body: bytes) -> bytes:
    return HEAD.pack(HEAD.size - SIZE.size + len(body), header, request.route, request.seq) + body


def _read_field(request: Request, field: str, frame: bytes, offset: int) -> int:
    """Read one field into ``request`` and return the offset of the next."""
    if field == "uid unless 0":
        if offset == len(frame):
            return offset
        return _read_field(request, "uid", frame, offset)
    if field in NUMERIC_FIELDS:
        setattr(request, field, NUMERIC_FIELDS[field].unpack_from(frame, offset)[0])
        return offset + NUMERIC_FIELDS[field].size
    if field == "targets":
        (count,) = CODE.unpack_from(frame, offset)
        targets = Struct(f">{count}q")
        request.targets = targets.unpack_from(frame, offset + CODE.size)
        return offset + CODE.size + targets.size
    if field == "short text":
        (length,) = BYTE.unpack_from(frame, offset)
        text = Struct(f"x{length}s")
        request.text = decode_utf8(text.unpack_from(frame, offset)[0], "a channel")
        return offset + text.size
    if field == "text":
        request.text = decode_utf8(frame[offset:], "an id or a channel")
    else:
        request.frame = frame[offset:]
    return len(frame)


def _encode_field(request: Request, field: str) -> bytes:
    if field in NUMERIC_FIELDS:
        return NUMERIC_FIELDS[field].pack(getattr(request, field))
    if field == "frame":
        return request.frame
    if field == "uid unless 0":
        return ID.pack(request.uid) if request.uid else b""
    if field == "targets":
        return CODE.pack(len(request.targets)) + b"".join(map(ID.pack, request.targets))
    text = request.text.encode()
    if field == "text":
        return text
    return BYTE.pack(len(text)) + text
