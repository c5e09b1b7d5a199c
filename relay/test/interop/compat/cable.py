"""A client for the Cable protocol.

::

    type: 4 bits | further bytes of the length: 2 bits | length of the body: 10 bits, and those bytes | body

Each body consists of a type-specific header, properties (a u8 count, then a u8 key and text for each) and a payload.
Text is prefixed with its length as a varint. Over UDP, property 3 of each packet identifies the client.
"""

from __future__ import annotations

from typing import Final

import attrs

from relay.test.interop.compat.fields import Cursor, varint
from relay.test.interop.compat.pipes import Datagrams, Pipe

CONNECT, CONNACK, MESSAGE, REQUEST, RESPONSE, PING, PONG, CLOSE = range(8)
USER, CHANNEL, CLIENT = 1, 2, 3
OK: Final = 200
HEADS: Final = {
    CONNECT: (1, 0, 0, 0),
    CONNACK: (1,),
    MESSAGE: (1,),
    REQUEST: (2, 0),
    RESPONSE: (2, 1),
    PING: (),
    PONG: (),
    CLOSE: (1,),
}
"""The width in bytes of each header field, by packet type. 0 means a text."""


@attrs.frozen
class Packet:
    """A packet. Depending on its type, ``head`` holds the login, a code, a kind, or an ID with a method or status."""

    type: int
    head: tuple[int | str, ...] = ()
    properties: dict[int, str] = attrs.Factory(dict)
    payload: bytes = b""


def pack(packet: Packet) -> bytes:
    parts = zip(HEADS[packet.type], packet.head, strict=True)
    body = b"".join(_text(value) if isinstance(value, str) else value.to_bytes(width) for width, value in parts)
    body += bytes([len(packet.properties)])
    body += b"".join(bytes([key]) + _text(value) for key, value in packet.properties.items()) + packet.payload
    more = next(count for count in range(4) if len(body) < 1 << 10 + 8 * count)
    return ((packet.type << 2 | more) << 10 + 8 * more | len(body)).to_bytes(2 + more) + body


def size(data: bytes) -> int | None:
    """Return the size of the first packet in ``data``, or None if its header is incomplete."""
    if not data or len(data) < (header := 2 + (data[0] >> 2 & 3)):
        return None
    return header + int.from_bytes(bytes([data[0] & 3]) + data[1:header])


def unpack(data: bytes) -> Packet:
    cursor = Cursor(data[2 + (data[0] >> 2 & 3) :])

    def text() -> str:
        return cursor.take(cursor.varint()).decode()

    head = tuple(cursor.number(width) if width else text() for width in HEADS[data[0] >> 4])
    properties = {cursor.number(1): text() for _ in range(cursor.number(1))}
    return Packet(data[0] >> 4, head, properties, cursor.rest)


class Cable:
    def __init__(self, pipe: Pipe, user: str, client: str) -> None:
        self.pipe = pipe
        self.user = user
        self.client = client

    async def send(self, packet: Packet) -> None:
        if isinstance(self.pipe, Datagrams):
            packet = attrs.evolve(packet, properties={**packet.properties, CLIENT: self.client})
        await self.pipe.send(pack(packet))

    async def receive(self) -> Packet:
        return unpack(await self.pipe.frame(size))

    async def connect(self, password: str) -> int | str:
        """Log in, and return the CONNACK code."""
        await self.send(Packet(CONNECT, (1, self.user, self.client, password)))
        answer = await self.receive()
        assert answer.type == CONNACK, answer
        return answer.head[0]

    async def request(self, method: str, body: bytes, number: int = 0) -> tuple[int | str, bytes]:
        """Send a request, and return the status and body of the response, which must be the next packet."""
        await self.send(Packet(REQUEST, (number, method), payload=body))
        answer = await self.receive()
        assert (answer.type, answer.head[0]) == (RESPONSE, number), answer
        return answer.head[1], answer.payload


def _text(text: str) -> bytes:
    return varint(len(text.encode())) + text.encode()
