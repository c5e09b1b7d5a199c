"""Gives a user who returns without a seat's key that seat back, in a class with ``rejoin_by_user``.

The user's name takes the place of the key, so it must have been verified both when the seat was taken and now.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

import msgspec

from relay import errors
from relay.core.auth.wamp_logins import ANONYMOUS, APPROVED_GUEST
from relay.core.authorization import explicit_patterns

if TYPE_CHECKING:
    from relay.core.identity import Identity
    from relay.core.rooms.messages import FindRequest, MatchRequest
    from relay.core.rooms.runner import RoomRunner
    from relay.core.rooms.snapshots import MemberState
    from relay.wire.rooms import Seat


def has_verified_user(identity: Identity) -> bool:
    """Return whether a session's user comes from a credential or from the application's ``bind``."""
    if not identity.user:
        return False
    if identity.source_kind not in (ANONYMOUS, APPROVED_GUEST):
        return True
    # A guest with the permission ``bind`` may have bound itself, even if patterns with {user} no longer match its name.
    is_bound = identity.subject is not None
    return is_bound and not explicit_patterns(identity.permissions, "bind")


def find_held_room(runners: Iterable[RoomRunner], realm: str, find: FindRequest) -> str:
    """Return the name of a requested room that holds a seat for the returning user, or ""."""
    if not find.returning_user:
        return ""
    for runner in runners:
        is_requested = runner.realm == realm and find.wish.room in (runner.name, runner.room_type.pattern)
        if is_requested and _find_held_seat(runner, find.returning_user, find.session) is not None:
            return runner.name
    return ""


def regain_seat(runner: RoomRunner, match: MatchRequest) -> Seat:
    """Move a user's seat to the requesting session. Raises ``NotFound`` if it is no longer held."""
    held = _find_held_seat(runner, match.returning_user, match.session)
    if held is None:
        raise errors.NotFound(f"{runner.name} holds no seat for this user")

    # With the old key, the previous client would take the seat back automatically when it reconnects.
    held.key = runner.environment.random_id(16)
    wish = msgspec.structs.replace(match.wish, key=held.key)
    seat = runner.reclaim_seat(msgspec.structs.replace(match, wish=wish))
    occupant = runner.occupants.get(match.session)
    if occupant is not None:  # The room's ``back`` may have kicked the player.
        occupant.join_id = match.join_id
    return seat


def list_returnable_users(runner: RoomRunner) -> list[str]:
    """Return the users who could regain a seat in a room if they were away."""
    if not runner.room_type.rejoin_by_user or runner.closing:
        return []
    verified = (occupant.member for occupant in runner.occupants.values() if occupant.is_user_verified)
    return [member.user for member in verified if not member.spectator]


def _find_held_seat(runner: RoomRunner, user: str, session: str) -> MemberState | None:
    if not runner.room_type.rejoin_by_user or runner.closing or runner.has_session(session):
        return None
    for occupant in runner.occupants.values():
        member = occupant.member
        if occupant.is_user_verified and member.user == user and member.away and not member.spectator:
            return occupant
    return None
