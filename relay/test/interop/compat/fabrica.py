"""A client for the Fabrica Net protocol, using the JSON packets from the library's examples.

::

    i32 length, 1 to 16 384 | pack
"""

from __future__ import annotations

import base64
import json
from typing import Final

import attrs

from relay.test.interop.compat.fields import counted
from relay.test.interop.compat.pipes import Pipe

PACK_BYTES_MAX: Final = 16_384


@attrs.frozen
class Packet:
    """A packet, with its fields in the order of the JSON."""

    mod: int
    seq: int
    obj: int = 0
    index: int = 0
    data: bytes = b""
    data_version: int = 0
    conn_id: int = 0
    frag_id: int = 0
    frag_count: int = 0
    frag_index: int = 0


def size(data: bytes) -> int | None:
    """Return the size of the first frame in ``data``, or None if its header is incomplete."""
    if len(data) < 4:
        return None
    length = int.from_bytes(data[:4])
    assert 1 <= length <= PACK_BYTES_MAX, f"a pack of {length} bytes"
    return 4 + length


def to_json(packet: Packet) -> bytes:
    fields = attrs.asdict(packet) | {"data": base64.b64encode(packet.data).decode()}
    return json.dumps(fields, separators=(",", ":")).encode()


class Fabrica:
    def __init__(self, pipe: Pipe) -> None:
        self.pipe = pipe

    async def send_pack(self, pack: bytes) -> None:
        await self.pipe.send(counted(4, pack))

    async def receive_pack(self) -> bytes:
        return (await self.pipe.frame(size))[4:]

    async def send(self, packet: Packet) -> None:
        await self.send_pack(to_json(packet))

    async def receive(self) -> Packet:
        fields = json.loads(await self.receive_pack())
        assert set(fields) == set(attrs.fields_dict(Packet)), fields
        return Packet(**fields | {"data": base64.b64decode(fields["data"] or "", validate=True)})

    async def request(self, packet: Packet) -> Packet:
        """Send a request, and return the reply, which must be the next packet."""
        await self.send(packet)
        reply = await self.receive()
        assert (reply.mod, reply.seq) == (packet.mod, packet.seq), reply
        return reply
