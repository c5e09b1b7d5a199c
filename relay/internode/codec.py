"""The wire format for routing client messages between nodes: frames that each contain a batch of records.

::

    frame    kind u8 = 16 · records
    record   length u32 · op u8 · flags u8 · content        little-endian; ``length`` counts the bytes after it

    1   EVENT       A publication for a channel's subscribers. The content is
                    ``number u32 · origin length u16 · target length u16 · origin · target · client frame``.
                    ``target`` is empty or a trace ID. The client frame is in the binary protocol.
    2   TARGETED    Like EVENT, but addressed to a ``target`` (``relay.wire.internode.Target``).
    3   COUNTS      Repeated ``number u32 · addressed u32 · reached u32``: responses to EVENT and TARGETED records,
                    which say how many sessions each message addressed and reached.
    4   ASK         ``number u32`` and a MessagePack ``relay.wire.internode.PresenceQuery``.
    5   ANSWER      The response to ASK: ``number u32`` and MessagePack ``[what, result]``. ``what`` is the kind of
                    query, copied from the request. ``result`` is encoded as JSON, because member info is stored as
                    JSON. With flag 1, the MessagePack is an error instead: ``[code, text, temporary, outcome]``.
    6   INTEREST    ``version u64`` and MessagePack ``[[what, realm, name, bits]…]``: changes to the sender's
                    *interest*, which is the set of channels, users, procedures and sessions that it has (see
                    ``interest``). With flag 1, the receiver first discards the interest that it knows. Version 0 means
                    that more records follow.
    7   INTEREST_ACK
                    MessagePack ``[boot, version, link]``: acknowledges INTEREST records. With flag 1, it asks the peer
                    to start sending INTEREST records on a new link.
    8   PEER_INFO   MessagePack ``PeerInfo``: the first record on a link.
    9   PULL        Like TARGETED, always with a ``number``: a call to a procedure, user or session.
    10  REPLY       Like EVENT: a reply to the call ``number``. If the client frame has the flag ``more``, further
                    replies follow. ``target`` is empty, or the case of an error (``relay.wire.error_cases``).
    11  CALL_PART   Like EVENT: the next part of a call, or its cancellation.
    12  QUEUE_REQUEST
                    Like TARGETED: a client's frame for a queue's leader, with a ``relay.wire.internode.QueueRequest``.
    13  QUEUE_REPLY
                    Like EVENT: a response or message from a queue's leader. ``target`` is the session.
    14  PEER_REQUEST
                    ``number u32`` and MessagePack ``[method, content]``: a request of relay's own (see ``peer_rpc``).
    15  PEER_RESPONSE
                    ``number u32`` and MessagePack ``[result, error]``: its response.
    16  OCCUPANCY   ``number u32``, which is 0, and a MessagePack ``lookups.occupancy.OccupancyChange``.

Ops 36 to 38 carry a node's list of workers, and frames to or from one (see ``worker_transport``). ``multihop.codec``
defines the ops 64 to 67.

``number`` matches a response to its request. A ``number`` of 0 means that no response is wanted.

``origin`` is ``length u8 · realm``, followed by the encoded ``from_…`` fields that identify the sending client. The
receiver uses these bytes as a cache key, to avoid parsing them again.

A node skips any record whose ``op`` it does not know, so a later release can add ops.
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from struct import error as struct_error
from typing import Final

import msgspec

from relay.errors import RelayError, RemoteProtocolError, from_wire, number_of
from relay.wire import kinds
from relay.wire._originals import pack_original, unpack_original
from relay.wire.binary import decode_frame, encode_frame, join_frame
from relay.wire.message import Message, Sender
from relay.wire.text import stamp_json

LANE: Final = 0
"""The priority class ("lane") in which every batch is sent.

Using a single class keeps all messages between two nodes in order.
"""
BATCH: Final = 16
BATCH_BYTES_MAX: Final = 262_144
"""The size at which a batch is split into frames. A larger record gets a frame of its own."""

EVENT: Final = 1
TARGETED: Final = 2
COUNTS: Final = 3
ASK: Final = 4
ANSWER: Final = 5
INTEREST: Final = 6
INTEREST_ACK: Final = 7
PEER_INFO: Final = 8
PULL: Final = 9
REPLY: Final = 10
CALL_PART: Final = 11
QUEUE_REQUEST: Final = 12
QUEUE_REPLY: Final = 13
PEER_REQUEST: Final = 14
PEER_RESPONSE: Final = 15
OCCUPANCY: Final = 16
WORKER_TABLE: Final = 36
CIRCUIT_TABLE: Final = 37
FORWARDED: Final = 38

ERROR: Final = 1
"""Marks an ANSWER record as an error."""
RESET: Final = 1
"""Marks an INTEREST record that replaces all earlier interest."""
BEGIN: Final = 1
"""Marks an INTEREST_ACK record that asks the peer to start sending its interest on a new link."""

NO_REALM: Final = b"-"
"""A placeholder for the realm in REPLY and CALL_PART records.

These records need no realm, because their number identifies the call.
"""
CACHED_ORIGINS_MAX: Final = 20_000
"""The maximum number of entries in an ``OriginCache``, which is cleared when it is full."""

_RECORD_HEADER: Final = Struct("<IBB")
_MESSAGE: Final = Struct("<IBBIHH")
_MESSAGE_HEADER: Final = Struct("<IHH")
_NUMBERED: Final = Struct("<IBBI")
_NUMBER: Final = Struct("<I")
_VERSIONED: Final = Struct("<IBBQ")
_VERSION: Final = Struct("<Q")
_COUNT: Final = Struct("<III")
_OP_AND_FLAGS_BYTES: Final = 2  # op and flags
_MESSAGE_FIXED_BYTES: Final = _MESSAGE.size - 4
_PREFIX: Final = bytes((BATCH,))

EncodedError = tuple[int, str, bool, str]
"""An encoded error: code, message, whether it is temporary, and outcome."""

encode: Final = msgspec.msgpack.Encoder().encode


def join_records(records: list[bytes]) -> bytes:
    """Join records into one frame."""
    return _PREFIX + b"".join(records)


def split_frame(frame: bytes, portion_bytes: int) -> Iterator[bytes]:
    """Divide a frame into smaller ones, each of which ends with the record that takes it past ``portion_bytes``.

    The records are not checked. A malformed one is reported when its frame is read.
    """
    last_header = len(frame) - _RECORD_HEADER.size
    start = offset = len(_PREFIX)
    while offset <= last_header:
        if offset - start > portion_bytes:
            yield _PREFIX + frame[start:offset]
            start = offset
        (length,) = _NUMBER.unpack_from(frame, offset)
        offset += _NUMBER.size + length
    yield frame if start == len(_PREFIX) else _PREFIX + frame[start:]


def iter_records(frame: bytes) -> Iterator[tuple[int, int, int, int]]:
    """Yield the op, flags and content offsets (start, end) of each record. Raises ``RemoteProtocolError``."""
    offset = 1  # skip the frame's kind
    size = len(frame)
    while offset < size:
        if size - offset < _RECORD_HEADER.size:
            raise RemoteProtocolError("a batch ends inside a record header")
        length, op, flags = _RECORD_HEADER.unpack_from(frame, offset)
        end = offset + 4 + length
        if length < _OP_AND_FLAGS_BYTES or end > size:
            raise RemoteProtocolError(f"a record of {length} bytes in a batch that has {size - offset - 4} left")
        yield op, flags, offset + _RECORD_HEADER.size, end
        offset = end


# --- messages -----------------------------------------------------------------------------------------------------


def message_record(realm: bytes, message: Message, target: bytes = b"", number: int = 0, op: int = 0) -> bytes:
    """Encode a record that carries a client message.

    ``op`` defaults to TARGETED if there is a ``target``, and to EVENT otherwise. Raises ``BadName`` or ``BadBody`` if
    the message cannot be encoded.
    """
    if message.fields is not None:
        message = pack_original(message)
    sender = message.sender
    origin = bytes((len(realm),)) + realm
    if sender is None:
        frame = encode_frame(message)
    else:
        origin += sender.binary
        frame = encode_frame(
            Message(message.kind, message.name, message.body, message.codec, message.flags, message.seq, message.fields)
        )

    length = _MESSAGE_FIXED_BYTES + len(origin) + len(target) + len(frame)
    if not op:
        op = TARGETED if target else EVENT
    header = _MESSAGE.pack(length, op, 0, number, len(origin), len(target))
    return b"".join((header, origin, target, frame))


class OriginCache:
    """Decodes message records, caching the realm and sender for each encoded origin."""

    __slots__ = ("_cache",)

    def __init__(self) -> None:
        self._cache: dict[bytes, tuple[str, Sender | None]] = {}

    def read(self, frame: bytes, offset: int, end: int) -> tuple[int, str, Message, bytes]:
        """Return the number, realm, message and target of a message record. Raises ``RemoteProtocolError``."""
        if end - offset < _MESSAGE_HEADER.size:
            raise RemoteProtocolError("a message ends inside its header")
        number, origin_bytes, target_bytes = _MESSAGE_HEADER.unpack_from(frame, offset)
        offset += _MESSAGE_HEADER.size
        target_at = offset + origin_bytes
        message_at = target_at + target_bytes
        if message_at > end:
            raise RemoteProtocolError("origin and target of a message are longer than its record")

        origin = frame[offset:target_at]
        decoded_origin = self._cache.get(origin)
        if decoded_origin is None:
            decoded_origin = self._decode_and_cache(origin)
        realm, sender = decoded_origin

        message = decode_frame(frame, message_at, end)
        if message.fields is not None:
            unpack_original(message)
        message.sender = sender
        return number, realm, message, frame[target_at:message_at]

    def _decode_and_cache(self, origin: bytes) -> tuple[str, Sender | None]:
        decoded_origin = read_origin(origin)
        if len(self._cache) >= CACHED_ORIGINS_MAX:
            self._cache.clear()
        self._cache[origin] = decoded_origin
        return decoded_origin


def read_origin(origin: bytes) -> tuple[str, Sender | None]:
    """Decode the realm and sender of a record. Raises ``RemoteProtocolError``."""
    realm_end = 1 + origin[0] if origin else 0
    if not 1 <= realm_end <= len(origin):  # an empty realm is an operator addressing all realms
        raise RemoteProtocolError("a message without its realm")
    try:
        realm = origin[1:realm_end].decode()
    except UnicodeDecodeError:
        raise RemoteProtocolError("a realm that is not UTF-8") from None

    sender = None
    stamp = origin[realm_end:]
    if stamp:
        fields = decode_frame(join_frame(kind=0, name=b"", body=b"", codec=0, flags=0, section=stamp)).fields or {}
        user = fields.get(kinds.FROM_USER, "")
        session = fields.get(kinds.FROM_SESSION, "")
        device = fields.get(kinds.FROM_DEVICE, "")
        json_stamp = stamp_json(Sender(realm, user, session, device))
        sender = Sender(realm, user, session, device, stamp, json_stamp)
    return realm, sender


# --- the other nodes ----------------------------------------------------------------------------------------------


def counts_record(counts: list[tuple[int, int, int]]) -> bytes:
    """Encode a COUNTS record from ``(number, addressed, reached)`` tuples."""
    content = b"".join([_COUNT.pack(*row) for row in counts])
    return _RECORD_HEADER.pack(_OP_AND_FLAGS_BYTES + len(content), COUNTS, 0) + content


def read_counts(frame: bytes, start: int, end: int) -> list[tuple[int, int, int]]:
    """Decode a COUNTS record. Raises ``RemoteProtocolError``."""
    if (end - start) % _COUNT.size:
        raise RemoteProtocolError("a counts record is truncated")
    return list(_COUNT.iter_unpack(frame[start:end]))


def encode_error(error: RelayError | None) -> EncodedError | None:
    """Convert an error to its wire form."""
    return None if error is None else (number_of(error), str(error), error.temporary, error.outcome)


def decode_error(row: EncodedError | None) -> RelayError | None:
    """Rebuild an error from its wire form."""
    if row is None:
        return None
    code, text, temporary, outcome = row
    return from_wire(code, text, temporary=temporary, outcome="not_done" if outcome == "not_done" else "unknown")


def numbered_record(op: int, number: int, content: object, flags: int = 0) -> bytes:
    """Encode a request or response record: a number followed by MessagePack."""
    body = encode(content)
    return _NUMBERED.pack(_NUMBERED.size - 4 + len(body), op, flags, number) + body


def read_number(frame: bytes, start: int, end: int) -> tuple[int, memoryview]:
    """Return the number and undecoded content of a request or response. Raises ``RemoteProtocolError``."""
    if end - start < _NUMBER.size:
        raise RemoteProtocolError("a request or response has no number")
    return _NUMBER.unpack_from(frame, start)[0], memoryview(frame)[start + _NUMBER.size : end]


def interest_record(version: int, changes: list[tuple[int, str, str, int]], *, reset: bool = False) -> bytes:
    """Encode an INTEREST record from ``(what, realm, name, bits)`` changes."""
    body = encode(changes)
    return _VERSIONED.pack(_VERSIONED.size - 4 + len(body), INTEREST, RESET if reset else 0, version) + body


_CHANGES: Final = msgspec.msgpack.Decoder(list[tuple[int, str, str, int]])


def read_interest(frame: bytes, start: int, end: int) -> tuple[int, list[tuple[int, str, str, int]]]:
    """Decode the version and changes of an INTEREST record. Raises ``RemoteProtocolError``."""
    try:
        (version,) = _VERSION.unpack_from(frame[start : start + _VERSION.size])
        return version, _CHANGES.decode(memoryview(frame)[start + _VERSION.size : end])
    except (struct_error, msgspec.DecodeError) as error:
        raise RemoteProtocolError(f"an interest record cannot be read: {error}") from None


class InterestAck(msgspec.Struct, array_like=True, frozen=True):
    """Acknowledges a peer's interest (its channels, users and procedures) up to ``version``.

    ``boot`` identifies one run of the peer's process, and ``link`` identifies one of its links. The acknowledgement is
    valid only for that run and that link.
    """

    boot: int
    version: int
    link: int


class PeerInfo(msgspec.Struct, array_like=True, frozen=True):
    """A node's introduction, sent as the first record on a link. Later versions may add fields.

    Attributes:
        boot: An ID that changes whenever the sender's process restarts.
        link: The number of links that the sender has had to the receiver, including this one.
        prefix: The prefix of the sender's session IDs.
        frame_bytes_max: The largest frame that the sender accepts.
        uses_shared_table: Whether the sender lists its names in a shared table, instead of announcing them.
        reports: Whether the sender is configured to report lifecycle events anywhere.
    """

    boot: int
    link: int
    prefix: str = ""
    frame_bytes_max: int = 0
    uses_shared_table: bool = False
    reports: bool = False


def plain_record(op: int, content: object, flags: int = 0) -> bytes:
    """Encode a record whose content is MessagePack."""
    body = encode(content)
    return _RECORD_HEADER.pack(_OP_AND_FLAGS_BYTES + len(body), op, flags) + body


def read_interest_ack(frame: bytes, start: int, end: int) -> InterestAck:
    """Decode an INTEREST_ACK record. Raises ``RemoteProtocolError``."""
    return decode_content(_INTEREST_ACK, memoryview(frame)[start:end])


def read_peer_info(frame: bytes, start: int, end: int) -> PeerInfo:
    """Decode a PEER_INFO record. Raises ``RemoteProtocolError``."""
    return decode_content(_PEER_INFO, memoryview(frame)[start:end])


_INTEREST_ACK: Final = msgspec.msgpack.Decoder(InterestAck)
_PEER_INFO: Final = msgspec.msgpack.Decoder(PeerInfo)


def decode_content[T](
    decoder: msgspec.msgpack.Decoder[T] | msgspec.json.Decoder[T], content: bytes | memoryview, name: str = "a record"
) -> T:
    """Decode a record's content, or raise a ``RemoteProtocolError`` that calls the record ``name``."""
    try:
        return decoder.decode(content)
    except (msgspec.DecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"{name} that cannot be read: {error}") from None
