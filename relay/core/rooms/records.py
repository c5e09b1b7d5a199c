"""What nodes ask each other about rooms, as MessagePack; and the names of what they tell each other."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from relay.wire.rooms import Listed, Properties, Wish

AWAY: Final = "away"
BACK: Final = "back"
"""To a room, of a session."""
AGAIN: Final = "again"
"""To a gateway: a picture for the second time."""
BEAT: Final = "beat"
BEAT_AWAY: Final = "beat.away"
"""To a gateway: the room is here, and takes the session for connected, or for away."""


class Record(msgspec.Struct, frozen=True, tag=True):
    """Base of all questions."""


class Match(Record, frozen=True):
    """Find a session a seat. Answered with a ``Seat``."""

    wish: Wish
    session: str
    user: str


class Find(Record, frozen=True):
    """Which rooms of a node fit; ``session`` wants a seat, '': it is for a list. Answered with ``Found``."""

    wish: Wish
    session: str = ""


class Found(msgspec.Struct, frozen=True):
    """``rooms``: the fullest first. ``load``: all rooms of the node; None: it takes no more of this class."""

    rooms: list[Listed]
    load: int | None


class Enter(Record, frozen=True):
    """Seat a session in ``room``, which with ``new`` is made first. Answered with a ``Seat``."""

    room: str
    match: Match
    new: bool = False


class Ask(Record, frozen=True):
    """A member's question. Answered with JSON."""

    room: str
    session: str
    name: str
    value: bytes


class Leave(Record, frozen=True):
    """A member goes."""

    room: str
    session: str
    member: str


class Sitting(msgspec.Struct, frozen=True):
    """A member of a room that moves. ``away_s``: for how long it has been; None: it is not."""

    id: str
    user: str
    spectator: bool
    info: Any  # Any: JSON
    session: str
    key: str
    away_s: float | None
    taken: int


class Arrive(Record, frozen=True):
    """A room that moves; it waits for ``Go``. ``saved``: JSON of its state and of what ``save`` gave."""

    room: str
    code: str
    properties: Properties
    locked: bool
    tick: int
    now: float
    members: list[Sitting]
    saved: bytes


class Go(Record, frozen=True):
    """The room that has arrived runs nowhere else any more."""

    room: str


Question = Match | Find | Enter | Ask | Leave | Arrive | Go
