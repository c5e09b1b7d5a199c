"""What clients and rooms say to each other, as JSON, and state as what has changed. Source: ``docs/rooms.md``.

    client ── pull $room.join ─▶ Seat        ── push $room.input ─▶  may be lost: said again until a picture confirms it
           ◀─ push $room.state: Picture      may be lost: each builds on one that the client has confirmed
           ◀─ push $room.event, $room.left   ── pull $room.ask, $room.leave, $room.list

Changes are an object that is laid over the old state: where both have an object, key by key; anything else replaces
what was there, lists as a whole. ``gone`` has the paths of keys that are no more, so null is a value like others.

Where a frame has to fit into a datagram, a larger picture or event goes as several pushes ``$room.piece``.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Sequence
from struct import Struct
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

PREFIX: Final = "$room"
JOIN: Final = "$room.join"
LIST: Final = "$room.list"
ASK: Final = "$room.ask"
LEAVE: Final = "$room.leave"
INPUT: Final = "$room.input"
STATE: Final = "$room.state"
EVENT: Final = "$room.event"
LEFT: Final = "$room.left"
PIECE: Final = "$room.piece"

PIECE_HEAD: Final = Struct(">I?HH")
"""CRC-32 of the whole body, whether it is a picture or an event, the piece's place, and how many there are."""
UNFINISHED_MAX: Final = 8
"""Bodies of which a client keeps pieces."""

UNCONFIRMED_MAX: Final = 64
"""Pictures that a room remembers for a client; who confirms none of them gets the whole state again."""

State = dict[str, Any]
Name = Annotated[str, Meta(max_length=255)]
Number = Annotated[int, Meta(ge=0, le=2**53 - 1)]
Properties = dict[str, str | int | float | bool | None]


class JoinCriteria(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """``room``: a name, or a class's pattern for any room with these ``properties``. ``join``, ``create``: whether one
    that exists will do, and a new one. ``key``: of a seat that is held."""

    room: Name
    join: bool = True
    create: bool = False
    properties: Properties = {}
    private: bool = False
    code: Name = ""
    spectator: bool = False
    key: Name = ""
    info: Any = None


class Seat(msgspec.Struct, frozen=True):
    """A place in a room. ``key`` takes it up in another session; ``code`` lets others into a private room."""

    room: str
    member: str
    key: str
    code: str
    spectator: bool
    rate: float
    properties: Properties


class RoomListing(msgspec.Struct, frozen=True):
    """A room that is not private."""

    room: str
    players: int
    seats: int
    spectators: int
    locked: bool
    properties: Properties


class Input(msgspec.Struct, omit_defaults=True):
    """``tick``: of the newest picture that the client has. ``seq`` counts its inputs; 0: this has none."""

    room: Name
    tick: Number = 0
    seq: Number = 0
    value: Any = None


class StateUpdate(msgspec.Struct, omit_defaults=True):
    """The state at ``tick``: whole, or with ``base`` what has changed since that tick. ``time``: the room's, in
    seconds; ``input``: the ``seq`` of the member's last input that the room has taken."""

    room: str
    member: str
    tick: int
    time: float
    state: Any
    base: int = 0
    gone: Sequence[Sequence[str]] = ()
    input: int = 0


class RoomEvent(msgspec.Struct):
    """An event; or, as ``$room.left``, with the reason as its ``name``."""

    room: str
    member: str
    name: str
    value: Any = None


def changes(old: State, new: State, gone: list[tuple[str, ...]], path: tuple[str, ...] = ()) -> State:
    """What makes ``new`` of ``old``; paths are added to ``gone``. Values count as the same when they are equal."""
    found = {}
    added = 0
    for key, value in new.items():
        if key not in old:
            added += 1
            found[key] = value
        elif (before := old[key]) != value:
            if type(value) is dict and type(before) is dict:
                value = changes(before, value, gone, (*path, key))
                if not value:
                    continue
            found[key] = value
    if len(old) + added != len(new):
        gone += [(*path, key) for key in old if key not in new]
    return found


def changed(old: State, found: State, gone: Iterable[Sequence[str]] = ()) -> State:
    """The opposite. ``old`` stays as it is, and shares with the result what has not changed."""
    new = dict(old)
    for key, value in found.items():
        before = old.get(key)
        new[key] = changed(before, value) if type(value) is dict and type(before) is dict else value
    for path in gone:
        place = new
        for key in path[:-1]:
            inner = dict(place[key])
            place[key] = place = inner
        del place[path[-1]]
    return new


def pieces(body: bytes, picture: bool, size: int) -> Iterator[bytes]:
    """The bodies of ``$room.piece`` for ``body``, each with ``size`` bytes of it."""
    known, count = zlib.crc32(body), -(-len(body) // size)
    for place in range(count):
        yield PIECE_HEAD.pack(known, picture, place, count) + body[place * size : (place + 1) * size]


class Reassembler:
    """Puts them together, in any order; those of a body that is sent twice make up for one another."""

    def __init__(self) -> None:
        self._pictures: dict[tuple[int, int], dict[int, bytes]] = {}
        self._events: dict[tuple[int, int], dict[int, bytes]] = {}

    def add(self, piece: bytes) -> tuple[str, bytes] | None:
        """Name and body of the push that ``piece`` completes."""
        known, picture, place, count = PIECE_HEAD.unpack_from(piece)
        unfinished = self._pictures if picture else self._events
        found = unfinished.setdefault((known, count), {})
        found[place] = piece[PIECE_HEAD.size :]
        if len(found) < count:
            if len(unfinished) > UNFINISHED_MAX:
                del unfinished[next(iter(unfinished))]
            return None
        del unfinished[known, count]
        body = b"".join(part for _, part in sorted(found.items()))
        return (STATE if picture else EVENT, body) if zlib.crc32(body) == known else None


# Former names, kept for compatibility.
Listed = RoomListing
Picture = StateUpdate
Pieces = Reassembler
Told = RoomEvent
Wish = JoinCriteria
