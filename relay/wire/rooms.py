"""The JSON messages between clients and game rooms, and the state deltas that they carry.

See ``docs/reference/service-protocols.md``.

    client ── call $room.join ─▶ Seat        ── push $room.input ─▶  lossy: repeated until an update confirms it
           ◀─ push $room.state: StateUpdate  lossy: each is based on a state that the client has confirmed
           ◀─ push $room.event, $room.left   ── call $room.ask, $room.leave, $room.list

A push is a one-way message. The pushes marked as lossy may be lost. The client therefore repeats its input until a
state update confirms it, and the room bases each update on a state that the client has confirmed.

A delta is a JSON object that is merged into the old state. Objects are merged key by key; any other value, including a
list, replaces the old one. Deleted keys are listed separately, by their paths, in ``gone``. Null is therefore an
ordinary value and does not mean deletion.

On a transport whose frames must fit in a datagram, a larger update or event is split into several ``$room.piece``
pushes.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Sequence
from struct import Struct
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from relay.wire._masked_repr import masked_repr

PREFIX: Final = "$room"
JOIN: Final = "$room.join"
LIST: Final = "$room.list"
INCOMPLETE: Final = "incomplete"
"""The key in the metadata of a reply to ``LIST`` that may lack a node's rooms."""
ASK: Final = "$room.ask"
LEAVE: Final = "$room.leave"
INPUT: Final = "$room.input"
STATE: Final = "$room.state"
EVENT: Final = "$room.event"
LEFT: Final = "$room.left"
PIECE: Final = "$room.piece"

PIECE_HEAD: Final = Struct(">I?HH")
"""A piece's header: CRC-32 of the whole body, whether it is a state update, the piece's index, and the piece count."""
UNFINISHED_MAX: Final = 8
"""The number of incomplete bodies for which a client buffers pieces."""

UNCONFIRMED_MAX: Final = 64
"""The number of unconfirmed state snapshots that a room remembers per client.

A client that confirms none of them is sent the full state again.
"""

ROLLBACK_TICKS: Final = 2**32
"""What a room adds to the ticks of its updates each time that it goes back to a checkpoint."""

State = dict[str, Any]
Name = Annotated[str, Meta(max_length=255)]
Number = Annotated[int, Meta(ge=0, le=2**53 - 1)]
Properties = dict[str, str | int | float | bool | None]


class JoinCriteria(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A request to join a room.

    Attributes:
        room: A room name, or the wildcard pattern of a room class. A pattern selects any room of that class that has
            the given ``properties``.
        join: Whether an existing room is acceptable.
        create: Whether a new room may be created.
        key: The key of a reserved seat.
    """

    room: Name
    join: bool = True
    create: bool = False
    properties: Properties = {}
    private: bool = False
    code: Name = ""
    spectator: bool = False
    key: Name = ""
    info: Any = None

    def __repr__(self) -> str:
        return masked_repr(self, "key")


class Seat(msgspec.Struct, frozen=True):
    """A member's seat in a room.

    The member can use ``key`` to reclaim the seat from a new session. ``code`` lets other clients join a private room.
    """

    room: str
    member: str
    key: str
    code: str
    spectator: bool
    rate: float
    properties: Properties

    def __repr__(self) -> str:
        return masked_repr(self, "key")


class RoomListing(msgspec.Struct, frozen=True):
    """A public room, as returned by ``$room.list``."""

    room: str
    players: int
    seats: int
    spectators: int
    locked: bool
    properties: Properties


class Input(msgspec.Struct, omit_defaults=True):
    """A client's input to a room.

    ``tick`` identifies the newest state that the client has. ``seq`` numbers the inputs, and is 0 if the message
    carries no input.
    """

    room: Name
    tick: Number = 0
    seq: Number = 0
    value: Any = None


class StateUpdate(msgspec.Struct, omit_defaults=True):
    """The room's state at ``tick``.

    If ``base`` is set, the update is a delta from the state at that tick. Otherwise it is the complete state. ``time``
    is the room's clock in seconds. ``input`` is the ``seq`` of the member's last processed input. ``rate`` is the
    member's current ``Seat.rate``, or 0 if its client already knows that.
    """

    room: str
    member: str
    tick: int
    time: float
    state: Any
    base: int = 0
    gone: Sequence[Sequence[str]] = ()
    input: int = 0
    rate: float = 0


class RoomEvent(msgspec.Struct):
    """An event from a room. In ``$room.left``, ``name`` is the reason for leaving."""

    room: str
    member: str
    name: str
    value: Any = None


def apply_delta(old: State, found: State, gone: Iterable[Sequence[str]] = ()) -> State:
    """Apply the delta ``found`` to ``old``, delete the keys at the paths in ``gone``, and return the new state.

    ``old`` is not modified, and shares unchanged values with the result.
    """
    new = _merge(old, found)
    copied_ids = set()
    for path in gone:
        parent = new
        for key in path[:-1]:
            if id(parent[key]) not in copied_ids:
                parent[key] = dict(parent[key])
            parent = parent[key]
            copied_ids.add(id(parent))
        del parent[path[-1]]
    return new


def _merge(old: State, delta: State) -> State:
    new = {**old, **delta}
    for key, value in delta.items():
        if type(value) is dict and type(old.get(key)) is dict:
            new[key] = _merge(old[key], value)
    return new


def pieces(body: bytes, picture: bool, size: int) -> Iterator[bytes]:
    """Split ``body`` into ``$room.piece`` bodies with up to ``size`` bytes of data each.

    ``picture`` is True for a state update and False for an event.
    """
    checksum = zlib.crc32(body)
    count = (len(body) + size - 1) // size
    for index in range(count):
        yield PIECE_HEAD.pack(checksum, picture, index, count) + body[index * size : (index + 1) * size]


class Reassembler:
    """Reassembles a body from ``$room.piece`` pushes, which may arrive in any order.

    If the same body is sent several times, pieces from the different attempts are combined.
    """

    def __init__(self) -> None:
        self._snapshots: dict[tuple[int, int], dict[int, bytes]] = {}
        self._events: dict[tuple[int, int], dict[int, bytes]] = {}

    def add(self, piece: bytes) -> tuple[str, bytes] | None:
        """Add a piece. Return the name and body of the push if it is now complete, and otherwise None."""
        checksum, is_snapshot, index, count = PIECE_HEAD.unpack_from(piece)
        unfinished = self._snapshots if is_snapshot else self._events
        parts = unfinished.setdefault((checksum, count), {})
        parts[index] = piece[PIECE_HEAD.size :]
        if len(parts) < count:
            if len(unfinished) > UNFINISHED_MAX:
                del unfinished[next(iter(unfinished))]
            return None

        del unfinished[checksum, count]
        body = b"".join(part for _, part in sorted(parts.items()))
        if zlib.crc32(body) != checksum:
            return None
        name = STATE if is_snapshot else EVENT
        return name, body
