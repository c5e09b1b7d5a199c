"""What nodes say to one another about messages: one frame a turn and node, made of records.

::

    frame    kind u8 = 16 · records
    record   length u32 · op u8 · flags u8 · content        little-endian; ``length`` counts what stands behind it

====  =======  ========================================================================================================
op    name     content
====  =======  ========================================================================================================
1     event    ``number u32 · origin u16 · target u16``, so many bytes of both, and a frame of the binary form: a
               publication, to the members of its channel. ``target`` is empty, or the mark of one that somebody follows
2     tell     the same, to a ``target`` (``relay.wire.internode.Target``)
3     counts   ``number u32 · addressed u32 · reached u32``, repeated: answers to events and tells with a number
4     ask      ``number u32`` and MessagePack: a question (``relay.wire.internode.PresenceQuery``)
5     answer   ``number u32`` and MessagePack ``[what, JSON]``; with the flag 1 ``[code, text, temporary, outcome]``
6     have     ``version u64`` and MessagePack ``[[what, realm, name, bits]…]``: changes of what the speaker has
               (``relay.cluster.routing.interest``). Flag 1: forget what you knew first. ``version`` 0: more follows
7     heard    MessagePack ``[boot, version, link]``: the speaker knows what you have up to there. Flag 1: begin to tell
8     about    MessagePack: who speaks, and how; the first record of a link
9     pull     as tell, always with a ``number``: a question for a procedure, a user or a session
10    reply    as event: an answer to the pull ``number``; with the flag ``more`` in its frame others follow
11    further  as event: the next part of a pull, or ``cancel``: nobody waits for the answers any more
12    queue    as tell, to a node that leads a queue: a frame of a client, with ``relay.wire.internode.QueueRequest``
13    queued   as event, from there: an answer or a message of a queue; ``target`` is the session
32    work     ``number u32`` and MessagePack ``[what, content]``: between workers of one node (``relay.node.workers``)
33    worked   the same with ``[content, error]``: the answer
====  =======  ========================================================================================================

``number`` 0: no answer is wanted. ``origin`` is ``length u8 · realm`` and the sender's ``from_…`` fields as they are on
the wire: a receiver finds the sender by these bytes, without reading them again. An op that is not known is skipped by
its length; so a later version may add some, and use them as soon as the other side's ``about`` names them.
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from struct import error as struct_error
from typing import Final, TypeVar

import msgspec

from relay.errors import RelayError, RemoteProtocolError, from_wire, number_of
from relay.wire import kinds
from relay.wire.binary import decode_frame, encode_frame, join_frame
from relay.wire.message import Message, Sender
from relay.wire.text import stamp_json

LANE: Final = 0
"""The link lane that carries every batch, so that all messages between two nodes stay in order."""
BATCH: Final = 16
BATCH_BYTES_MAX: Final = 262_144
"""A turn's records to one node are cut into frames of this; a record that is longer has one of its own."""

EVENT: Final = 1
TELL: Final = 2
COUNTS: Final = 3
ASK: Final = 4
ANSWER: Final = 5
HAVE: Final = 6
HEARD: Final = 7
ABOUT: Final = 8
PULL: Final = 9
REPLY: Final = 10
FURTHER: Final = 11
QUEUE_ASK: Final = 12
QUEUE_TELL: Final = 13
WORK: Final = 32
WORKED: Final = 33
LED_WORK: Final = 34
LED_WORKED: Final = 35
CREW: Final = 36
WAYS: Final = 37
HANDED: Final = 38

ERROR: Final = 1
"""Flag of an answer."""
RESET: Final = 1
"""Flag of what a node has: forget the rest."""
BEGIN: Final = 1
"""Flag of what was heard: the speaker listens on another link now."""

ORIGINS_KNOWN_MAX: Final = 20_000
"""Senders that are remembered by their bytes; the memory is emptied when it is full."""

_HEAD: Final = Struct("<IBB")
_TOLD: Final = Struct("<IBBIHH")
_TELL: Final = Struct("<IBBIHHB")  # with the length of the realm
_TOLD_HEAD: Final = Struct("<IHH")
_NUMBERED: Final = Struct("<IBBI")
_NUMBER: Final = Struct("<I")
_VERSIONED: Final = Struct("<IBBQ")
_VERSION: Final = Struct("<Q")
_COUNT: Final = Struct("<III")
_BEHIND_LENGTH: Final = 2  # op and flags
_TOLD_BEHIND_LENGTH: Final = _TOLD.size - 4
_PREFIX: Final = bytes((BATCH,))

T = TypeVar("T")
Error = tuple[int, str, bool, str]
"""Number, text, whether it is temporary, and outcome."""

encode: Final = msgspec.msgpack.Encoder().encode


def frame_of(records: list[bytes]) -> bytes:
    """One frame."""
    return _PREFIX + b"".join(records)


def records_of(frame: bytes) -> Iterator[tuple[int, int, int, int]]:
    """Op, flags, and where the content begins and ends. Raises ``RemoteProtocolError``."""
    at, size = 1, len(frame)
    while at < size:
        if size - at < _HEAD.size:
            raise RemoteProtocolError("a batch ends inside the head of a record")
        length, op, flags = _HEAD.unpack_from(frame, at)
        end = at + 4 + length
        if length < _BEHIND_LENGTH or end > size:
            raise RemoteProtocolError(f"a record of {length} bytes in a batch that has {size - at - 4} left")
        yield op, flags, at + _HEAD.size, end
        at = end


# --- messages -----------------------------------------------------------------------------------------------------


def told_record(realm: bytes, message: Message, target: bytes = b"", number: int = 0, op: int = 0) -> bytes:
    """An event, or with a ``target`` a tell, or what ``op`` says. Raises ``BadName`` or ``BadBody`` for what cannot be
    written."""
    sender = message.sender
    origin = bytes((len(realm),)) + realm
    if sender is None:
        frame = encode_frame(message)
    else:
        origin += sender.binary
        frame = encode_frame(
            Message(message.kind, message.name, message.body, message.codec, message.flags, message.seq, message.fields)
        )
    length = _TOLD_BEHIND_LENGTH + len(origin) + len(target) + len(frame)
    head = _TOLD.pack(length, op or (TELL if target else EVENT), 0, number, len(origin), len(target))
    return b"".join((head, origin, target, frame))


def tell_record(realm: bytes, stamp: bytes, target: bytes, frame: bytes) -> bytes:
    """``told_record`` without a number, of parts that are written already; ``stamp``: the sender's fields."""
    origin, size = 1 + len(realm) + len(stamp), len(target)
    head = _TELL.pack(_TOLD_BEHIND_LENGTH + origin + size + len(frame), TELL, 0, 0, origin, size, len(realm))
    return b"".join((head, realm, stamp, target, frame))


class OriginCache:
    """Realms and senders by their bytes."""

    __slots__ = ("_known",)

    def __init__(self) -> None:
        self._known: dict[bytes, tuple[str, Sender | None]] = {}

    def read(self, frame: bytes, at: int, end: int) -> tuple[int, str, Message, bytes]:
        """Number, realm, message and target of an event or a tell. Raises ``RemoteProtocolError``."""
        if end - at < _TOLD_HEAD.size:
            raise RemoteProtocolError("a message ends inside its head")
        number, origin_bytes, target_bytes = _TOLD_HEAD.unpack_from(frame, at)
        at += _TOLD_HEAD.size
        target_at = at + origin_bytes
        message_at = target_at + target_bytes
        if message_at > end:
            raise RemoteProtocolError("origin and target of a message are longer than its record")
        origin = frame[at:target_at]
        found = self._known.get(origin)
        if found is None:
            found = self._learn(origin)
        message = decode_frame(frame, message_at, end)
        message.sender = found[1]
        return number, found[0], message, frame[target_at:message_at]

    def _learn(self, origin: bytes) -> tuple[str, Sender | None]:
        found = read_origin(origin)
        if len(self._known) >= ORIGINS_KNOWN_MAX:
            self._known.clear()
        self._known[origin] = found
        return found


def read_origin(origin: bytes) -> tuple[str, Sender | None]:
    """Realm and sender. Raises ``RemoteProtocolError``."""
    behind = 1 + origin[0] if origin else 0
    if not 1 <= behind <= len(origin):  # 1: of all realms, from an operator
        raise RemoteProtocolError("a message without its realm")
    try:
        realm = origin[1:behind].decode()
    except UnicodeDecodeError:
        raise RemoteProtocolError("a realm that is not UTF-8") from None
    sender = None
    stamp = origin[behind:]
    if stamp:
        fields = decode_frame(join_frame(0, b"", b"", 0, 0, stamp)).fields or {}
        user, session, device = (
            fields.get(each, "") for each in (kinds.FROM_USER, kinds.FROM_SESSION, kinds.FROM_DEVICE)
        )
        sender = Sender(realm, user, session, device, stamp, stamp_json(Sender(realm, user, session, device)))
    return realm, sender


# --- the others ---------------------------------------------------------------------------------------------------


def counts_record(counts: list[tuple[int, int, int]]) -> bytes:
    """Number, addressed and reached of each."""
    content = b"".join([_COUNT.pack(*each) for each in counts])
    return _HEAD.pack(_BEHIND_LENGTH + len(content), COUNTS, 0) + content


def read_counts(frame: bytes, at: int, end: int) -> list[tuple[int, int, int]]:
    """The opposite. Raises ``RemoteProtocolError``."""
    if (end - at) % _COUNT.size:
        raise RemoteProtocolError("counts that are cut off")
    return [_COUNT.unpack_from(frame, each) for each in range(at, end, _COUNT.size)]


def error_row(error: RelayError | None) -> Error | None:
    """``error``, on its way."""
    return None if error is None else (number_of(error), str(error), error.temporary, error.outcome)


def error_of(row: Error | None) -> RelayError | None:
    """The opposite."""
    if row is None:
        return None
    code, text, temporary, outcome = row
    return from_wire(code, text, temporary=temporary, outcome="not_done" if outcome == "not_done" else "unknown")


def numbered_record(op: int, number: int, content: object, flags: int = 0) -> bytes:
    """An ask or an answer."""
    body = encode(content)
    return _NUMBERED.pack(_NUMBERED.size - 4 + len(body), op, flags, number) + body


def read_number(frame: bytes, at: int, end: int) -> tuple[int, memoryview]:
    """Number and content of an ask or an answer. Raises ``RemoteProtocolError``."""
    if end - at < _NUMBER.size:
        raise RemoteProtocolError("a question or an answer without its number")
    return _NUMBER.unpack_from(frame, at)[0], memoryview(frame)[at + _NUMBER.size : end]


def have_record(version: int, changes: list[tuple[int, str, str, int]], *, reset: bool = False) -> bytes:
    """What, realm, name and bits of each change."""
    body = encode(changes)
    return _VERSIONED.pack(_VERSIONED.size - 4 + len(body), HAVE, RESET if reset else 0, version) + body


_CHANGES: Final = msgspec.msgpack.Decoder(list[tuple[int, str, str, int]])


def read_have(frame: bytes, at: int, end: int) -> tuple[int, list[tuple[int, str, str, int]]]:
    """Version and changes. Raises ``RemoteProtocolError``."""
    try:
        (version,) = _VERSION.unpack_from(frame[at : at + _VERSION.size])
        return version, _CHANGES.decode(memoryview(frame)[at + _VERSION.size : end])
    except (struct_error, msgspec.DecodeError) as error:
        raise RemoteProtocolError(f"what a node has cannot be read: {error}") from None


class InterestAck(msgspec.Struct, array_like=True, frozen=True):
    """Up to which version of which life somebody is known, told on which of its links."""

    boot: int
    version: int
    link: int


class PeerInfo(msgspec.Struct, array_like=True, frozen=True):
    """The first record of a link: the speaker's life, which of its links to the listener this is, what begins the ids
    of its sessions, the longest frame that it takes, the ops and questions that it knows, and whether it reports
    occurrences to anybody. Later versions may add to it."""

    boot: int
    link: int
    prefix: str = ""
    frame_bytes_max: int = 0
    knows: tuple[str, ...] = ()
    reports: bool = False


def plain_record(op: int, content: object, flags: int = 0) -> bytes:
    """A record whose content is MessagePack."""
    body = encode(content)
    return _HEAD.pack(_BEHIND_LENGTH + len(body), op, flags) + body


def read_heard(frame: bytes, at: int, end: int) -> InterestAck:
    """Raises ``RemoteProtocolError``."""
    return _read(_HEARD, frame, at, end)


def read_about(frame: bytes, at: int, end: int) -> PeerInfo:
    """Raises ``RemoteProtocolError``."""
    return _read(_ABOUT, frame, at, end)


_HEARD: Final = msgspec.msgpack.Decoder(InterestAck)
_ABOUT: Final = msgspec.msgpack.Decoder(PeerInfo)


def _read(decoder: msgspec.msgpack.Decoder[T], frame: bytes, at: int, end: int) -> T:
    try:
        return decoder.decode(memoryview(frame)[at:end])
    except (msgspec.DecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"a record that cannot be read: {error}") from None
