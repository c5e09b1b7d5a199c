"""Encodes and decodes the frames that carry Raft traffic between nodes.

The first byte is the frame's kind. One frame can carry messages for many Raft groups.

    1  RAFT        Repeated ``group u32 · length u32 · message``, little-endian (see ``raft.codec``).
    2  HEARTBEATS  MessagePack ``[[group, term, commit, context, quiet]…]``: the leader heartbeats (MsgHeartbeat) of all
                   groups in one frame. An empty list is a keepalive. ``quiet`` means that the whole log is replicated,
                   so the leader will pause its heartbeats.
    3  HEARTBEAT_RESPONSES
                   ``[[group, term, context]…]``: MsgHeartbeatResp.
    4  PROPOSE     ``[group, boot, number, [data…]]``: commands forwarded to the leader. Each process numbers its
                   commands in increasing order, and ``number`` belongs to the first command in the frame. ``boot`` is
                   an ID that changes whenever the sending process restarts.
    5  PROPOSE_RESPONSE
                   ``[group, boot, number, count, index, term]``: the response to PROPOSE. The leader appended the
                   commands at ``index`` in ``term``. An ``index`` of 0 means that it did not append them.
    6  CHUNK       ``[group, index, term, number, last, message, data]``: chunk ``number`` (from 0) of the snapshot at
                   ``(index, term)``. In the first chunk, ``message`` is Raft's snapshot message (MsgSnap). ``data`` may
                   be empty.
    7  CHUNK_RESPONSE
                   ``[group, index, term, number, accepted]``: the response to a chunk.
    8  BROADCAST   Reserved. No version sends it.
    9  REBUILD     ``[group, index, forked]``: requests a snapshot that covers ``index``, to replace a damaged replica.
                   ``forked`` means that the snapshot must replace the sender's Raft log as well.
    10 CLOCK       The sender's Unix time in milliseconds, as a MessagePack integer.
    11 COLOCATION  The sender wants all leaders on one node. A MessagePack boolean says whether it accepts more groups.

Decoding is strict: every decoder raises :class:`RemoteProtocolError` for malformed input. The decoders need no size
limits of their own, because the link limits the size of a frame.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from struct import Struct
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from relay.cluster.raft.codec import decode_message
from relay.cluster.raft.types import Message
from relay.errors import RemoteProtocolError

# The kinds of frame.
RAFT: Final = 1
HEARTBEATS: Final = 2
HEARTBEAT_RESPONSES: Final = 3
PROPOSE: Final = 4
PROPOSE_RESPONSE: Final = 5
CHUNK: Final = 6
CHUNK_RESPONSE: Final = 7
BROADCAST: Final = 8
REBUILD: Final = 9
CLOCK: Final = 10
COLOCATION: Final = 11

# The lanes of a link, in order of priority, and their number.
URGENT: Final = 0
BULK: Final = 1
SNAPSHOT: Final = 2
LANES: Final = 3

PART_HEADER: Final = Struct("<II")  # group, length
KEEPALIVE: Final = bytes([HEARTBEATS]) + msgspec.msgpack.encode([])
"""An empty heartbeat frame, used as a keepalive."""

Number = Annotated[int, Meta(ge=0)]
GroupNumber = Annotated[int, Meta(ge=1, lt=2**32)]


class Heartbeat(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """A leader's heartbeat for one group."""

    group: GroupNumber
    term: Number
    commit: Number
    context: bytes
    quiet: bool  # the group is idle, so this is the last heartbeat for now


class HeartbeatResponse(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """A follower's response to a heartbeat."""

    group: GroupNumber
    term: Number
    context: bytes


class Propose(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """Commands forwarded to the leader."""

    group: GroupNumber
    boot: Number  # identifies this run of the sending process
    number: Number  # of the first command
    data: list[bytes]


class ProposeResponse(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """The position of forwarded commands in the leader's log. ``index`` is 0 if they were not appended."""

    group: GroupNumber
    boot: Number
    number: Number
    count: Number
    index: Number
    term: Number


class SnapshotChunk(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """One chunk of a snapshot."""

    group: GroupNumber
    index: Number
    term: Number
    number: Number
    last: bool
    message: bytes
    data: bytes


class SnapshotChunkResponse(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """Reports that a snapshot chunk was written, or that the transfer was aborted."""

    group: GroupNumber
    index: Number
    term: Number
    number: Number
    accepted: bool


class RebuildRequest(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """Requests a snapshot to replace the sender's damaged replica.

    If ``forked`` is true, the snapshot must replace the sender's Raft log as well.
    """

    group: GroupNumber
    index: Number
    forked: bool


_encode = msgspec.msgpack.Encoder().encode
_HEARTBEATS: Final = msgspec.msgpack.Decoder(list[Heartbeat])
_HEARTBEAT_RESPONSES: Final = msgspec.msgpack.Decoder(list[HeartbeatResponse])
_PROPOSE: Final = msgspec.msgpack.Decoder(Propose)
_PROPOSE_RESPONSE: Final = msgspec.msgpack.Decoder(ProposeResponse)
_CHUNK: Final = msgspec.msgpack.Decoder(SnapshotChunk)
_CHUNK_RESPONSE: Final = msgspec.msgpack.Decoder(SnapshotChunkResponse)
_REBUILD: Final = msgspec.msgpack.Decoder(RebuildRequest)
_CLOCK: Final[msgspec.msgpack.Decoder[int]] = msgspec.msgpack.Decoder(Annotated[int, Meta(ge=0, le=1 << 53)])
_COLOCATION: Final = msgspec.msgpack.Decoder(bool)
_KIND_BYTES: Final = tuple(bytes([kind]) for kind in range(COLOCATION + 1))


def encode_heartbeats(heartbeats: Sequence[Heartbeat]) -> bytes:
    return _KIND_BYTES[HEARTBEATS] + _encode(heartbeats)


def encode_heartbeat_responses(heartbeats: Sequence[HeartbeatResponse]) -> bytes:
    return _KIND_BYTES[HEARTBEAT_RESPONSES] + _encode(heartbeats)


def encode_raft(parts: Sequence[bytes]) -> bytes:
    """Join the results of :func:`raft_part` into one frame."""
    return b"".join((_KIND_BYTES[RAFT], *parts))


def raft_part(group: int, message: bytes) -> bytes:
    """Prefix an encoded Raft message with its group and length."""
    return PART_HEADER.pack(group, len(message)) + message


def encode_propose(frame: Propose) -> bytes:
    return _KIND_BYTES[PROPOSE] + _encode(frame)


def encode_propose_response(frame: ProposeResponse) -> bytes:
    return _KIND_BYTES[PROPOSE_RESPONSE] + _encode(frame)


def encode_chunk(frame: SnapshotChunk) -> bytes:
    return _KIND_BYTES[CHUNK] + _encode(frame)


def encode_chunk_response(frame: SnapshotChunkResponse) -> bytes:
    return _KIND_BYTES[CHUNK_RESPONSE] + _encode(frame)


def encode_rebuild(frame: RebuildRequest) -> bytes:
    return _KIND_BYTES[REBUILD] + _encode(frame)


def encode_clock(now_ms: int) -> bytes:
    return _KIND_BYTES[CLOCK] + _encode(now_ms)


def encode_colocation(accepts_groups: bool) -> bytes:
    return _KIND_BYTES[COLOCATION] + _encode(accepts_groups)


def decode_colocation(frame: bytes) -> bool:
    return _decode(_COLOCATION, frame)


def decode_rebuild(frame: bytes) -> RebuildRequest:
    return _decode(_REBUILD, frame)


def decode_clock(frame: bytes) -> int:
    return _decode(_CLOCK, frame)


def decode_heartbeats(frame: bytes) -> list[Heartbeat]:
    return _decode(_HEARTBEATS, frame)


def decode_heartbeat_responses(frame: bytes) -> list[HeartbeatResponse]:
    return _decode(_HEARTBEAT_RESPONSES, frame)


def decode_propose(frame: bytes) -> Propose:
    return _decode(_PROPOSE, frame)


def decode_propose_response(frame: bytes) -> ProposeResponse:
    return _decode(_PROPOSE_RESPONSE, frame)


def decode_chunk(frame: bytes) -> SnapshotChunk:
    return _decode(_CHUNK, frame)


def decode_chunk_response(frame: bytes) -> SnapshotChunkResponse:
    return _decode(_CHUNK_RESPONSE, frame)


def decode_raft(frame: bytes) -> Iterator[tuple[int, Message]]:
    """Yield the group number and message of each part of a Raft frame."""
    offset = 1  # skip the frame's kind
    end = len(frame)
    view = memoryview(frame)
    while offset < end:
        if end - offset < PART_HEADER.size:
            raise RemoteProtocolError("a raft frame ends inside a message header")
        group, length = PART_HEADER.unpack_from(frame, offset)
        offset += PART_HEADER.size
        if length > end - offset or not group:
            raise RemoteProtocolError(f"a raft frame has {length} bytes for group {group} and {end - offset} left")
        yield group, decode_message(view[offset : offset + length])
        offset += length


def _decode[T](decoder: msgspec.msgpack.Decoder[T], frame: bytes) -> T:
    try:
        return decoder.decode(memoryview(frame)[1:])
    except (msgspec.DecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"a frame of kind {int.from_bytes(frame[:1])}: {error}") from None
