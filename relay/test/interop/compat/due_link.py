"""One end of a link between a gate (gateway) and a node in a due cluster.

::

    u32 size of the rest | u8 header | u8 route | u64 seq | body

The header 0x80 is a heartbeat, with nothing after it; 0x40 closes the client after a push. With seq 0 no reply is
wanted. A reply has the same route and seq, and its body begins with a code of two bytes.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from relay.test.interop.compat.pipes import Pipe

(
    HANDSHAKE,
    BIND,
    UNBIND,
    GET_IP,
    STAT,
    IS_ONLINE,
    DISCONNECT,
    PUSH,
    MULTICAST,
    BROADCAST,
    PUBLISH,
    SUBSCRIBE,
    UNSUBSCRIBE,
    TRIGGER,
    DELIVER,
    GET_STATE,
    SET_STATE,
) = range(1, 18)
GATE, NODE = b"\1", b"\2"
CONNECTION, USER = b"\1", b"\2"
CONNECTED, RECONNECTED, DISCONNECTED = b"\1", b"\2", b"\3"
OK, NO_SESSION = b"\0\0", b"\0\1"
HEARTBEAT: Final = b"\0\0\0\1\x80"
THEN_CLOSE: Final = 0x40
_HEAD: Final = struct.Struct(">IBBQ")


class Call(NamedTuple):
    """A request or its reply."""

    header: int
    route: int
    seq: int
    body: bytes


def i64(number: int | str) -> bytes:
    """Encode a connection ID or user ID."""
    return int(number).to_bytes(8, signed=True)


class Link:
    """A link on which the dialling side sends requests, and the other side replies."""

    def __init__(self, pipe: Pipe) -> None:
        self.pipe = pipe
        self.seq = 0

    async def send(self, route: int, body: bytes, seq: int = 0, header: int = 0) -> None:
        await self.pipe.send(_HEAD.pack(_HEAD.size - 4 + len(body), header, route, seq) + body)

    async def receive(self) -> Call:
        """Return the next frame, skipping heartbeats."""
        while (data := await self.pipe.frame(_size)) == HEARTBEAT:
            continue
        _, header, route, seq = _HEAD.unpack_from(data)
        return Call(header, route, seq, data[_HEAD.size :])

    async def ask(self, route: int, body: bytes = b"") -> bytes:
        """Send a request, and return the body of the reply."""
        self.seq += 1
        await self.send(route, body, self.seq)
        reply = await self.receive()
        assert reply[:3] == (0, route, self.seq), reply
        return reply.body

    async def serve(self) -> tuple[int, bytes]:
        """Acknowledge the next request, and return its route and body."""
        call = await self.receive()
        if call.seq:
            await self.send(call.route, OK, call.seq)
        return call.route, call.body


def _size(data: bytes) -> int | None:
    return 4 + int.from_bytes(data[:4]) if len(data) >= 4 else None
