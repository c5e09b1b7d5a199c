"""The wire format of multi-hop routing.

Each frame holds one record. Nodes that do not support multi-hop routing skip these records.

A *circuit* is a virtual link from one node to another, along a fixed path. Each new circuit gets a higher number. See
``router`` for details.

    64  PROBE   MessagePack ``LinkProbe``. It is sent once a second on every direct link, and whenever a new circuit
                starts on that link.
    65  ECHO    The response to PROBE: the probe's timestamp, as MessagePack.
    66  PATHS   MessagePack ``[PathAdvertisement…]``: the nodes that the sender reaches in one or two hops.
    67  FORWARDED
                ``boot u64 · circuit u32 · number u64 · count u8 · nodes, u64 each``, then the forwarded frame. The
                nodes are the whole path, from origin to destination. A record with the flag ``BROKEN`` (1) carries no
                frame. A circuit's receiver sends such a record back along the reversed path to report missing frames.
"""

from __future__ import annotations

from struct import Struct, pack, unpack_from
from struct import error as struct_error
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta

from relay.errors import RemoteProtocolError
from relay.internode.codec import BATCH, decode_content, join_records, plain_record

PROBE: Final = 64
ECHO: Final = 65
PATHS: Final = 66
FORWARDED: Final = 67
BROKEN: Final = 1
OP_AT: Final = 5
CONTENT_AT: Final = 7
HOPS_MAX: Final = 3
PATHS_MAX: Final = 2048
"""The maximum number of paths in a PATHS record. It exceeds the number of nodes in the largest mesh."""

HUB: Final = 1
"""The role of a node to which all other nodes link."""
LEAF: Final = 2
"""The role of a node that links only to hubs."""

_FORWARDED: Final = Struct("<BIBBQIQB")
FORWARDED_HEADER_BYTES_MAX: Final = _FORWARDED.size + 8 * (HOPS_MAX + 1)
"""The most bytes that forwarding adds to a frame."""

_Node = Annotated[int, Meta(ge=0, le=2**63 - 1)]


class LinkProbe(msgspec.Struct, array_like=True, frozen=True):
    """A periodic probe that measures a direct link.

    Attributes:
        way: The number of the sender's current circuit (virtual link) to the receiver. It is 0 unless that circuit uses
            this direct link.
        begins: Whether this probe is the first frame of that circuit.
        receiving: Whether the probe's sender has recently received data directly from the probe's receiver.
        role: 0, ``HUB`` or ``LEAF``.
    """

    boot: Annotated[int, Meta(ge=0)]
    way: int
    begins: bool
    receiving: bool
    role: int
    at_s: float


class PathAdvertisement(msgspec.Struct, array_like=True, frozen=True):
    """Advertises that the sender can reach ``node``.

    Attributes:
        via: The intermediate node, or 0 for a direct link.
        cost_us: The round-trip time in microseconds.
        address: The address at which the sender dials the node.
    """

    node: _Node
    via: _Node
    cost_us: Annotated[int, Meta(ge=0)]
    role: int = 0
    address: Annotated[str, Meta(max_length=255)] = ""


class ForwardedHeader(NamedTuple):
    """The header of a forwarded frame. ``payload_offset`` is the offset of the payload."""

    flags: int
    boot: int
    circuit_id: int
    number: int
    path: tuple[int, ...]
    payload_offset: int


PROBES: Final = msgspec.msgpack.Decoder(LinkProbe)
ECHOES: Final = msgspec.msgpack.Decoder(float)
PATH_LISTS: Final = msgspec.msgpack.Decoder(Annotated[list[PathAdvertisement], Meta(max_length=PATHS_MAX)])


def control_frame(op: int, content: object) -> bytes:
    """Encode a PROBE, ECHO or PATHS frame."""
    return join_records([plain_record(op, content)])


def read[T](decoder: msgspec.msgpack.Decoder[T], frame: bytes) -> T:
    """Decode a PROBE, ECHO or PATHS frame. Raises ``RemoteProtocolError``."""
    return decode_content(decoder, memoryview(frame)[CONTENT_AT:], "a record about routes")


def forwarded_frame(
    boot: int, circuit_id: int, number: int, path: tuple[int, ...], frame: bytes, flags: int = 0
) -> bytes:
    """Wrap ``frame`` for forwarding along ``path``."""
    length = _FORWARDED.size - OP_AT + 8 * len(path) + len(frame)
    header = _FORWARDED.pack(BATCH, length, FORWARDED, flags, boot, circuit_id, number, len(path))
    return b"".join((header, pack(f"<{len(path)}Q", *path), frame))


def read_forwarded(frame: bytes) -> ForwardedHeader:
    """Decode the header of a forwarded frame. Raises ``RemoteProtocolError``."""
    try:
        _, _, _, flags, boot, circuit_id, number, node_count = _FORWARDED.unpack_from(frame)
        path = unpack_from(f"<{node_count}Q", frame, _FORWARDED.size)
    except struct_error:
        raise RemoteProtocolError("a forwarded frame ends inside its header") from None
    if not 2 <= node_count <= HOPS_MAX + 1 or len(set(path)) != node_count:
        raise RemoteProtocolError(f"a path has 2 to {HOPS_MAX + 1} different nodes, not {path}")
    return ForwardedHeader(flags, boot, circuit_id, number, path, _FORWARDED.size + 8 * node_count)
