"""A client for the due v2 protocol.

::

    u32 size of the rest | u8 0x80 heartbeat, 0 data | route: 1, 2, 4 bytes | seq: 0, 1, 2, 4 bytes | payload

Route and seq are signed. A heartbeat has nothing after its header, or the server's time as i64 in nanoseconds.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

from relay.test.interop.compat.pipes import Pipe

HEARTBEAT: Final = 0x80


class Frame(NamedTuple):
    route: int
    seq: int
    payload: bytes


class Heartbeat(NamedTuple):
    time_ns: int | None = None


class Format(NamedTuple):
    """The frame format, which both sides must agree on."""

    byte_order: Literal["big", "little"] = "big"
    route_bytes: int = 2
    seq_bytes: int = 2

    def pack(self, frame: Frame | Heartbeat) -> bytes:
        if isinstance(frame, Heartbeat):
            rest = bytes([HEARTBEAT])
        else:
            route = frame.route.to_bytes(self.route_bytes, self.byte_order, signed=True)
            rest = b"\0" + route + frame.seq.to_bytes(self.seq_bytes, self.byte_order, signed=True) + frame.payload
        return len(rest).to_bytes(4, self.byte_order) + rest

    def size(self, data: bytes) -> int | None:
        """Return the size of the first frame in ``data``, or None if its header is incomplete."""
        return 4 + int.from_bytes(data[:4], self.byte_order) if len(data) >= 4 else None

    def unpack(self, data: bytes) -> Frame | Heartbeat:
        if data[4] & HEARTBEAT:
            assert len(data) in (5, 13), data
            return Heartbeat(int.from_bytes(data[5:], self.byte_order, signed=True) if data[5:] else None)
        seq_at = 5 + self.route_bytes
        payload_at = seq_at + self.seq_bytes
        assert data[4] == 0 and len(data) >= payload_at, data
        route = int.from_bytes(data[5:seq_at], self.byte_order, signed=True)
        return Frame(route, int.from_bytes(data[seq_at:payload_at], self.byte_order, signed=True), data[payload_at:])


class Due:
    def __init__(self, pipe: Pipe, form: Format) -> None:
        self.pipe = pipe
        self.format = form

    async def send(self, frame: Frame | Heartbeat) -> None:
        await self.pipe.send(self.format.pack(frame))

    async def receive(self) -> Frame | Heartbeat:
        return self.format.unpack(await self.pipe.frame(self.format.size))

    async def request(self, route: int, payload: bytes, seq: int = 1) -> bytes:
        """Send a request, and return the payload of the reply, which must be the next frame."""
        seq = seq if self.format.seq_bytes else 0
        await self.send(Frame(route, seq, payload))
        reply = await self.receive()
        assert isinstance(reply, Frame) and reply[:2] == (route, seq), reply
        return reply.payload
