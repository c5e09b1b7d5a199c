"""Converts Fabrica and Janus packets to and from relay messages.

Fabrica's example programs encode packets as JSON, and the Janus gateway encodes them as protobuf.

A packet's fields map to a message as follows:

- ``mod`` and ``seq`` form the message's name. For example, ``mod`` 2 and ``seq`` 7 give ``PREFIX.2.7``.
- ``data`` is the body.
- The other numeric fields become metadata.
"""

from __future__ import annotations

import zlib
from typing import Final

import msgspec

from relay.dialects.length_prefixed import UNPACK_LIMITS, parse_integer
from relay.errors import FrameTooLarge, RemoteProtocolError
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.protobuf_fields import FlatMessage, encode_flat_message

DATA: Final = 1
COMPRESS: Final = 20
FIELD_NUMBERS: Final = {
    "data_version": 2,
    "obj": 3,
    "mod": 4,
    "seq": 5,
    "ver": 6,
    "index": 7,
    "conn_id": 8,
    "frag_id": 9,
    "frag_count": 10,
    "frag_index": 11,
}
"""The protobuf field numbers of Janus's ``Packet``."""
NAME_FIELDS: Final = ("mod", "seq")
COMPRESSED_BYTES_MIN: Final = 10_240
INT64_RANGE: Final = range(-(2**63), 2**63)


class Packet(msgspec.Struct, gc=False):
    """A Fabrica or Janus packet. The fields are in the order of the JSON encoding, which has no ``ver``."""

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
        """Return the non-zero numeric fields as metadata, except those that form the name."""
        metadata = {}
        for key in FIELD_NUMBERS:
            if key not in NAME_FIELDS:
                value = getattr(self, key)
                if value:
                    metadata[key] = str(value)
        return metadata


_decode_json: Final = msgspec.json.Decoder(Packet).decode


def from_json(pack: bytes) -> Packet:
    """Decode a JSON packet. Raises ``RemoteProtocolError`` if it is malformed."""
    try:
        return _decode_json(pack)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"a pack is not a valid JSON packet (fabrica.packets): {error}") from None


def from_protobuf(pack: bytes, bytes_max: int) -> Packet:
    """Decode a protobuf packet, decompressing at most ``bytes_max`` bytes. Raises ``RemoteProtocolError``."""
    fields = FlatMessage(pack)
    data = fields.data(DATA)
    if fields.number(COMPRESS):
        decompressor = zlib.decompressobj()
        try:
            data = decompressor.decompress(data, bytes_max + 1)
        except zlib.error as error:
            raise RemoteProtocolError(f"the data of a packet: {error}") from None
        if len(data) > bytes_max:
            raise FrameTooLarge(f"a packet unpacks to more than {bytes_max} bytes ({UNPACK_LIMITS})")
        if not decompressor.eof:
            raise RemoteProtocolError("the compressed data of a packet is truncated")
    return Packet(data=data, **{key: fields.number(number) for key, number in FIELD_NUMBERS.items()})


def to_protobuf(packet: Packet) -> bytes:
    """Encode a packet as protobuf, compressing large payloads."""
    data = packet.data or b""
    is_compressed = len(data) >= COMPRESSED_BYTES_MIN
    if is_compressed:
        data = zlib.compress(data, 1)
    numbers = [(number, getattr(packet, key) or 0) for key, number in FIELD_NUMBERS.items()]
    return encode_flat_message((DATA, data), *numbers, (COMPRESS, is_compressed))


def name_of(prefix: str, mod: int, seq: int) -> str:
    """Return the name of the procedure that handles packets with this ``mod`` and ``seq``."""
    return f"{prefix}.{mod}.{seq}"


def mod_and_seq_of(prefix: str, name: str) -> tuple[int, int] | None:
    """Parse a procedure name into ``mod`` and ``seq``. Return None if it has a different format."""
    first, *numbers = name.split(".")
    if first != prefix or len(numbers) != 2:
        return None
    mod, seq = map(parse_integer, numbers)
    if mod is None or seq is None or mod not in INT64_RANGE or seq not in INT64_RANGE:
        return None
    return (mod, seq)


def packet_of(prefix: str, message: Message, request: Packet | None) -> Packet | None:
    """Convert ``message`` to a packet. Return None if its ``mod`` cannot be determined.

    Args:
        request: The request that the message answers, if any.
    """
    numbers = {}
    if request is not None:
        numbers = {"mod": request.mod, "seq": request.seq, "obj": request.obj, "index": request.index}
    else:
        mod_and_seq = mod_and_seq_of(prefix, message.name)
        if mod_and_seq is not None:
            numbers["mod"], numbers["seq"] = mod_and_seq

    for key, text in (message.get(kinds.METADATA) or {}).items():
        if key in FIELD_NUMBERS:
            value = parse_integer(text)
            if value is not None and value in INT64_RANGE:
                numbers[key] = value

    if "mod" in numbers:
        return Packet(data=message.body, **numbers)
    return None
