"""The packets of Fabrica's examples (JSON) and of Janus (protobuf), and what they are in relay.

    mod 2, seq 7  ◀─▶  the name PREFIX.2.7        data  ◀─▶  the body        all other numbers  ◀─▶  metadata
"""

from __future__ import annotations

import zlib
from typing import Final

import msgspec

from relay.dialects.length_prefixed import UNPACK_LIMITS, whole
from relay.errors import FrameTooLarge, RemoteProtocolError
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.protobuf_fields import FlatMessage, flat

DATA: Final = 1
COMPRESS: Final = 20
NUMBERS: Final = {
    "data_version": 2, "obj": 3, "mod": 4, "seq": 5, "ver": 6, "index": 7, "conn_id": 8, "frag_id": 9,
    "frag_count": 10, "frag_index": 11,
}  # fmt: skip
"""The fields of Janus' ``Packet``."""
IN_NAME: Final = ("mod", "seq")
COMPRESSED_BYTES_MIN: Final = 10_240
SIGNED: Final = range(-(2**63), 2**63)


class Packet(msgspec.Struct, gc=False):
    """In the order of the JSON form, which has no ``ver``."""

    mod: int = 0
    seq: int = 0
    obj: int = 0
    index: int = 0
    data: bytes | None = b""
    data_version: int = 0
    conn_id: int = 0
    frag_id: int = 0
    frag_count: int = 0
    frag_index: int = 0
    ver: int | msgspec.UnsetType = msgspec.UNSET

    def metadata(self) -> dict[str, str]:
        """Its numbers that are not in its name, and not 0."""
        return {key: str(value) for key in NUMBERS if key not in IN_NAME and (value := getattr(self, key))}


_json: Final = msgspec.json.Decoder(Packet).decode


def from_json(pack: bytes) -> Packet:
    """Raises ``RemoteProtocolError``."""
    try:
        return _json(pack)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"a pack is no packet in JSON (fabrica.packets): {error}") from None


def from_protobuf(pack: bytes, bytes_max: int) -> Packet:
    """``bytes_max``: of what its data unpack to. Raises ``RemoteProtocolError``."""
    fields = FlatMessage(pack)
    data = fields.data(DATA)
    if fields.number(COMPRESS):
        unpacking = zlib.decompressobj()
        try:
            data = unpacking.decompress(data, bytes_max + 1)
        except zlib.error as error:
            raise RemoteProtocolError(f"the data of a packet: {error}") from None
        if len(data) > bytes_max:
            raise FrameTooLarge(f"a packet unpacks to more than {bytes_max} bytes ({UNPACK_LIMITS})")
        if not unpacking.eof:
            raise RemoteProtocolError("the compressed data of a packet have no end")
    return Packet(data=data, **{key: fields.number(number) for key, number in NUMBERS.items()})


def to_protobuf(packet: Packet) -> bytes:
    """With large data compressed."""
    data = packet.data or b""
    large = len(data) >= COMPRESSED_BYTES_MIN
    numbers = [(number, getattr(packet, key) or 0) for key, number in NUMBERS.items()]
    return flat((DATA, zlib.compress(data, 1) if large else data), *numbers, (COMPRESS, large))


def name_of(prefix: str, mod: int, seq: int) -> str:
    """Of the procedure that gets such packets."""
    return f"{prefix}.{mod}.{seq}"


def place_of(prefix: str, name: str) -> tuple[int, int] | None:
    """Back; None for any other name."""
    first, *numbers = name.split(".")
    mod, seq = map(whole, numbers) if first == prefix and len(numbers) == 2 else (None, None)
    return None if mod is None or seq is None or mod not in SIGNED or seq not in SIGNED else (mod, seq)


def packet_of(prefix: str, message: Message, asked: Packet | None) -> Packet | None:
    """What a client gets of ``message``, which answers ``asked`` or nothing. None: it says no ``mod``."""
    numbers = {}
    if asked is not None:
        numbers = {"mod": asked.mod, "seq": asked.seq, "obj": asked.obj, "index": asked.index}
    elif (place := place_of(prefix, message.name)) is not None:
        numbers = dict(zip(IN_NAME, place, strict=True))
    for key, text in (message.get(kinds.METADATA) or {}).items():
        if key in NUMBERS and (value := whole(text)) is not None and value in SIGNED:
            numbers[key] = value
    return Packet(data=message.body, **numbers) if "mod" in numbers else None
