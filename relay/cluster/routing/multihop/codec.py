"""What ``routes`` says to other nodes: frames of one record, whose op a node without routes skips.

====  =======  ========================================================================================================
op    name     content
====  =======  ========================================================================================================
64    probe    MessagePack ``LinkProbe``: once a second on every direct link, and first of all on a way that is direct
65    echo     MessagePack: the time of the probe
66    paths    MessagePack ``[Path…]``: whom the speaker reaches, by itself or through one other node
67    passed   ``boot u64 · way u32 · number u64 · count u8 · nodes, u64 each`` and a frame. The nodes are the whole
               path, from who sent the frame to whom it is for. Flag 1, without a frame: that way of the path's last
               node has lost something
====  =======  ========================================================================================================
"""

from __future__ import annotations

from struct import Struct, pack, unpack_from
from struct import error as struct_error
from typing import Annotated, Final, NamedTuple, TypeVar

import msgspec
from msgspec import Meta

from relay.cluster.routing.codec import BATCH, frame_of, plain_record
from relay.errors import RemoteProtocolError

PROBE: Final = 64
ECHO: Final = 65
PATHS: Final = 66
PASSED: Final = 67
BROKEN: Final = 1
OP_AT: Final = 5
CONTENT_AT: Final = 7
HOPS_MAX: Final = 3
PATHS_MAX: Final = 2048
"""More than the nodes of the largest mesh."""

HUB: Final = 1
"""Of a node: every other one links to it."""
LEAF: Final = 2
"""It links to hubs only."""

_PASSED: Final = Struct("<BIBBQIQB")
PASSED_BYTES_MAX: Final = _PASSED.size + 8 * (HOPS_MAX + 1)
"""By how much a frame grows that other nodes pass on."""

T = TypeVar("T")
_Node = Annotated[int, Meta(ge=0, le=2**63 - 1)]


class LinkProbe(msgspec.Struct, array_like=True, frozen=True):
    """``way``: the number of the speaker's way to the listener if that is this link, else 0; ``begins``: with this
    frame. ``hears``: the link in the other direction carries something. ``role``: 0, ``HUB`` or ``LEAF``."""

    boot: Annotated[int, Meta(ge=0)]
    way: int
    begins: bool
    hears: bool
    role: int
    at_s: float


class PathAdvertisement(msgspec.Struct, array_like=True, frozen=True):
    """To ``node``, through ``via`` or with 0 directly, with a round trip of ``cost_us``. ``address``: where the speaker
    dials it."""

    node: _Node
    via: _Node
    cost_us: Annotated[int, Meta(ge=0)]
    role: int = 0
    address: Annotated[str, Meta(max_length=255)] = ""


class ForwardedHeader(NamedTuple):
    """The head of a frame that goes through other nodes; what it carries begins ``at``."""

    flags: int
    boot: int
    way: int
    number: int
    path: tuple[int, ...]
    at: int


PROBES: Final = msgspec.msgpack.Decoder(LinkProbe)
ECHOES: Final = msgspec.msgpack.Decoder(float)
PATH_LISTS: Final = msgspec.msgpack.Decoder(Annotated[list[PathAdvertisement], Meta(max_length=PATHS_MAX)])


def said(op: int, content: object) -> bytes:
    """The frame of a probe, an echo, or paths."""
    return frame_of([plain_record(op, content)])


def read(decoder: msgspec.msgpack.Decoder[T], frame: bytes) -> T:
    """The opposite. Raises ``RemoteProtocolError``."""
    try:
        return decoder.decode(memoryview(frame)[CONTENT_AT:])
    except (msgspec.DecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"a record about routes that cannot be read: {error}") from None


def passed(boot: int, way: int, number: int, path: tuple[int, ...], frame: bytes, flags: int = 0) -> bytes:
    """``frame`` on its way along ``path``."""
    length = _PASSED.size - OP_AT + 8 * len(path) + len(frame)
    head = _PASSED.pack(BATCH, length, PASSED, flags, boot, way, number, len(path))
    return b"".join((head, pack(f"<{len(path)}Q", *path), frame))


def read_passed(frame: bytes) -> ForwardedHeader:
    """The opposite. Raises ``RemoteProtocolError``."""
    try:
        _, _, _, flags, boot, way, number, count = _PASSED.unpack_from(frame)
        path = unpack_from(f"<{count}Q", frame, _PASSED.size)
    except struct_error:
        raise RemoteProtocolError("a frame that is passed on ends inside its head") from None
    if not 2 <= count <= HOPS_MAX + 1 or len(set(path)) != count:
        raise RemoteProtocolError(f"a path has 2 to {HOPS_MAX + 1} different nodes, not {path}")
    return ForwardedHeader(flags, boot, way, number, path, _PASSED.size + 8 * count)
