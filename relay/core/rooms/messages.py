"""The messages that nodes exchange about game rooms: MessagePack requests, and the names of notifications.

A node's *gateway* connects that node's sessions to rooms on any node. A *seat* is a member's place in a room.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import msgspec

from relay.wire._masked_repr import masked_repr
from relay.wire.rooms import JoinCriteria, Properties, RoomListing, Seat

AWAY: Final = "away"
BACK: Final = "back"
"""Sent to a room when a member's session disconnects (``AWAY``) or reconnects (``BACK``)."""
REPEAT: Final = "again"
"""A second copy of a state snapshot, in case the first is lost. It is sent to the gateway on the session's node."""
ROLLBACK_EVENT: Final = "$rollback"
"""The event that tells a member that play has gone back to a checkpoint."""
ROLLBACK: Final = "rollback"
"""The event that play has gone back. A room repeats it, and the gateway passes each one on once."""
HEARTBEAT: Final = "beat"
HEARTBEAT_AWAY: Final = "beat.away"
"""Heartbeats to a gateway, showing whether the room considers the session connected or disconnected."""
UNSEATED: Final = "unseated"
"""Tells a gateway that a session's return to its seat has been undone. The client learns that from its failed join."""


class RoomAccess(NamedTuple):
    """What a session needs to join a room. It is a tuple so that a decoder can tell it from a ``Seat``."""

    room: str
    code: str


JoinResponse = Seat | RoomAccess


class RoomRequest(msgspec.Struct, frozen=True, tag_field="type"):
    """Base class of room requests."""


class MatchRequest(RoomRequest, frozen=True, tag="Match"):
    """Asks the matchmaker to find a seat for a session. The response is a ``Seat``.

    If ``session`` is "", it asks for a new, empty room that waits ``wait_s`` seconds for its first player. The response
    is then a ``RoomAccess``.

    ``join_id`` is the same in all attempts of one join, so that a retry cannot take a second seat. ``tries`` and
    ``rejoin_by_user`` come from the room's class, which the matchmaker may not have during a deployment.
    """

    wish: JoinCriteria
    session: str
    user: str
    wait_s: float = 0.0
    join_id: str = ""
    is_retry: bool = False
    tries: int = 3
    rejoin_by_user: bool = False
    is_user_verified: bool = False

    @property
    def returning_user(self) -> str:
        """The user whose seat this request may regain without a key, or ""."""
        wants_any_seat = self.wish.join and not self.wish.key and not self.wish.spectator
        return self.user if self.rejoin_by_user and self.is_user_verified and wants_any_seat else ""

    def with_code(self, code: str) -> MatchRequest:
        """Return a copy of the request that has this access code."""
        return msgspec.structs.replace(self, wish=msgspec.structs.replace(self.wish, code=code))


class FindRequest(RoomRequest, frozen=True, tag="Find"):
    """Asks a node which of its rooms match the criteria in ``wish``. The response is a ``FindResponse``.

    ``session`` is the ID of the session that wants to join, or "" if the rooms are only being listed.
    ``join_id`` is set if the join is being retried. ``own_rooms`` have a stored seat for ``returning_user``.
    ``ending_for`` is a user who asks how the match ended for the seat whose key is in ``wish``.
    """

    wish: JoinCriteria
    session: str = ""
    join_id: str = ""
    returning_user: str = ""
    own_rooms: list[str] = []
    ending_for: str | None = None


class Ending(msgspec.Struct, frozen=True):
    """How a match ended for one member.

    ``state`` is the final state as JSON, or empty if there is none. ``rollbacks`` is the value of the rollback event
    that the member may have missed, or 0.
    """

    member: str
    interruption: str
    tick: int
    time: float
    input: int
    state: bytes
    rollbacks: int = 0


class FindResponse(msgspec.Struct, frozen=True):
    """A node's matching rooms, fullest first.

    ``load`` is the node's total number of rooms, or None if the node cannot host another room of this class.
    ``chosen_room`` is the room that an earlier attempt of the join has reached, if it is on this node.
    ``held_room`` is one that holds a seat for the request's ``returning_user``.
    ``active_rooms`` are those of its ``own_rooms`` that are playing or closing on this node.
    ``is_set_aside`` says that this node holds the named room after crashes, or has failed to restore it.
    ``keeps_crashing`` says that it is the former, so that no other node will resume the room either.
    ``ending`` answers the request's ``ending_for``, and ``is_ending`` says that the answer is still being stored.
    """

    rooms: list[RoomListing]
    load: int | None
    chosen_room: str = ""
    held_room: str = ""
    active_rooms: list[str] = []
    is_set_aside: bool = False
    keeps_crashing: bool = False
    ending: Ending | None = None
    is_ending: bool = False


class JoinRequest(RoomRequest, frozen=True, tag="Enter"):
    """Adds a session to ``room``, creating the room first if ``new`` is set. The response is a ``JoinResponse``.

    If ``may_reserve`` is set, a room with an asynchronous ``admit`` only reserves a seat, and responds with a
    ``RoomAccess``. A second request then completes the join. With ``regains``, it asks only for the user's own seat.
    """

    room: str
    match: MatchRequest
    new: bool = False
    may_reserve: bool = False
    regains: bool = False


class MemberCall(RoomRequest, frozen=True, tag="Ask"):
    """A member's request to its room. The response is JSON."""

    room: str
    session: str
    name: str
    value: bytes


class LeaveRequest(RoomRequest, frozen=True, tag="Leave"):
    """Removes a member from a room."""

    room: str
    session: str
    member: str


class BackendCall(RoomRequest, frozen=True, tag="Call"):
    """Calls a room's ``@backend_method``. The arguments and the response are JSON."""

    room: str
    method: str
    arguments: bytes


class CloseRequest(RoomRequest, frozen=True, tag="Close"):
    """Closes a room for an operator. The response is JSON's null."""

    room: str


class MigratingMember(msgspec.Struct, frozen=True):
    """A member of a migrating room. ``away_s`` is how long it has been disconnected, or None if it is connected."""

    id: str
    user: str
    spectator: bool
    info: Any
    session: str
    key: str
    away_s: float | None
    taken: int
    join_id: str = ""
    is_user_verified: bool = False

    def __repr__(self) -> str:
        return masked_repr(self, "key")


class PrepareMigration(RoomRequest, frozen=True, tag="Arrive"):
    """Transfers a room to another node, where it waits for ``CommitMigration``.

    ``saved`` contains the room's state and the result of ``Room.save``, encoded as JSON. ``settings`` are those that
    the room has assigned to itself, and ``wait_s`` is how much longer it waits for players that it expects.
    ``supplement`` has what the state's models leave out of ``saved``; see ``hidden_state``.
    """

    room: str
    code: str
    properties: Properties
    locked: bool
    tick: int
    now: float
    members: list[MigratingMember]
    saved: bytes
    settings: dict[str, Any] = {}
    wait_s: float = 0.0
    creating_join_id: str = ""
    supplement: bytes | msgspec.UnsetType = msgspec.UNSET

    def __repr__(self) -> str:
        return masked_repr(self, "supplement")


class CommitMigration(RoomRequest, frozen=True, tag="Go"):
    """Tells the new node to start a transferred room, which no longer runs anywhere else."""

    room: str


BackendRequest = BackendCall | CloseRequest
HostRequest = JoinRequest | MemberCall | LeaveRequest | BackendRequest
NodeRequest = MatchRequest | FindRequest | HostRequest | PrepareMigration | CommitMigration
