"""What nodes ask each other about rooms, as MessagePack; and the names of what they tell each other."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from relay.wire.rooms import JoinCriteria, Properties, RoomListing

AWAY: Final = "away"
BACK: Final = "back"
"""To a room, of a session."""
AGAIN: Final = "again"
"""To a gateway: a picture for the second time."""
BEAT: Final = "beat"
BEAT_AWAY: Final = "beat.away"
"""To a gateway: the room is here, and takes the session for connected, or for away."""


class RoomRequest(msgspec.Struct, frozen=True, tag_field="type"):
    """Base of all questions."""


class MatchRequest(RoomRequest, frozen=True, tag="Match"):
    """Find a session a seat. Answered with a ``Seat``."""

    wish: JoinCriteria
    session: str
    user: str


class FindRequest(RoomRequest, frozen=True, tag="Find"):
    """Which rooms of a node fit; ``session`` wants a seat, '': it is for a list. Answered with ``FindResponse``."""

    wish: JoinCriteria
    session: str = ""


class FindResponse(msgspec.Struct, frozen=True):
    """``rooms``: the fullest first. ``load``: all rooms of the node; None: it takes no more of this class."""

    rooms: list[RoomListing]
    load: int | None


class JoinRequest(RoomRequest, frozen=True, tag="Enter"):
    """Seat a session in ``room``, which with ``new`` is made first. Answered with a ``Seat``."""

    room: str
    match: MatchRequest
    new: bool = False


class MemberCall(RoomRequest, frozen=True, tag="Ask"):
    """A member's question. Answered with JSON."""

    room: str
    session: str
    name: str
    value: bytes


class LeaveRequest(RoomRequest, frozen=True, tag="Leave"):
    """A member goes."""

    room: str
    session: str
    member: str


class MigratingMember(msgspec.Struct, frozen=True):
    """A member of a room that moves. ``away_s``: for how long it has been; None: it is not."""

    id: str
    user: str
    spectator: bool
    info: Any
    session: str
    key: str
    away_s: float | None
    taken: int


class PrepareMigration(RoomRequest, frozen=True, tag="Arrive"):
    """A room that moves; it waits for ``CommitMigration``. ``saved``: JSON of its state and of what ``save`` gave."""

    room: str
    code: str
    properties: Properties
    locked: bool
    tick: int
    now: float
    members: list[MigratingMember]
    saved: bytes


class CommitMigration(RoomRequest, frozen=True, tag="Go"):
    """The room that has arrived runs nowhere else any more."""

    room: str


Question = MatchRequest | FindRequest | JoinRequest | MemberCall | LeaveRequest | PrepareMigration | CommitMigration
