"""Keeps track of the stored rooms that one host does not run, so that operators can see, resume and close them.

- A *held* room has shared too many crashes. This host remains its owner, so no other tries it, whatever its version.
- An *unrestorable* room is released again, because another host may run a release that can restore it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from twisted.logger import Logger

from relay import errors
from relay.core.rooms.checkpoints import crashes
from relay.core.rooms.checkpoints.lookups import LOOKUP_ROOMS_MAX
from relay.core.rooms.checkpoints.requests import Checkpoint, Claimed, Lookup, RoomKey, Survey
from relay.core.rooms.checkpoints.store_client import StoreClient
from relay.core.rooms.messages import PrepareMigration
from relay.interfaces.problems import Problem
from relay.wire.rooms import Properties

if TYPE_CHECKING:
    from relay.core.rooms.runner import RoomEnvironment

log = Logger()

RESTORE_AGAIN_S: Final = 30.0
"""How long a host leaves a room that it could not restore to the others, which may run another release."""
UNRESTORABLE_S_MAX: Final = 3600.0
"""For how long a host reports a checkpoint that it cannot restore, before it deletes it."""
HELD_S_MAX: Final = 3600.0
NAMES_SHOWN_MAX: Final = 10
HELD_REMEDY: Final = (
    "restart the nodes with corrected code, resume a room with `relay room reload`, or end it with `relay room close`"
)


class StoredRoom(msgspec.Struct, frozen=True):
    """What operators see of a room that has been set aside. ``created_at`` is a Unix time."""

    cause: str
    created_at: float
    players: int = 0
    spectators: int = 0
    is_locked: bool = False
    is_private: bool = False
    properties: Properties = {}


class _HeldRoom(NamedTuple):
    claimed: Claimed
    expires_at: float
    description: StoredRoom


class _FailedRestore(NamedTuple):
    """A checkpoint that this host could not restore. ``saved_at`` tells it from later ones of the same room."""

    saved_at: float
    reported_s: float
    retry_at: float
    description: StoredRoom


class SetAsideRooms:
    """One host's held and unrestorable rooms. The key group's quota bounds their number.

    The coroutines raise ``RelayError`` if the store fails. A room that is then still this host's is claimed again
    after the next heartbeat.
    """

    def __init__(self, environment: RoomEnvironment, store: StoreClient) -> None:
        self.held: dict[RoomKey, _HeldRoom] = {}
        self._hub = environment.hub
        self._problems = environment.problems
        self._store = store
        self._failed_restores: dict[RoomKey, _FailedRestore] = {}
        self._unrestorable: set[RoomKey] = set()  # those of the failed ones that nobody has resumed or deleted since

    def __contains__(self, room: RoomKey) -> bool:
        return room in self.held or room in self._unrestorable

    def describe(self, realm: str) -> dict[str, StoredRoom]:
        """Return the rooms of a realm by name."""
        described = {room: self._failed_restores[room].description for room in self._unrestorable}
        described.update((room, held.description) for room, held in self.held.items())
        return {room[1]: description for room, description in described.items() if room[0] == realm}

    def problems(self) -> list[Problem]:
        """Return a problem for as long as any room is held."""
        if not self.held:
            return []
        summary = "rooms are not resumed, because their process keeps crashing or hanging"
        names = ", ".join(sorted(name for _realm, name in self.held)[:NAMES_SHOWN_MAX])
        message = f"{summary}: {names} ({len(self.held)} in all); {HELD_REMEDY}"
        return [Problem("application", message, public_message=summary)]

    def apply_survey(self, survey: Survey, held_before: dict[RoomKey, _HeldRoom]) -> None:
        """Forget the rooms that others have taken. ``held_before`` is a copy of ``held`` from before the heartbeat."""
        for room, held in held_before.items():
            if room not in survey.owned and self.held.get(room) is held:
                del self.held[room]

        # A failure is remembered beyond its retry, because the room is no orphan while another host tries it.
        now = self._hub.clock.seconds()
        self._failed_restores = {
            room: failed for room, failed in self._failed_restores.items() if now < failed.retry_at + UNRESTORABLE_S_MAX
        }
        self._unrestorable = survey.orphans & self._failed_restores.keys()

    # --- held rooms ---------------------------------------------------------------------------------------------------

    async def hold(self, room: RoomKey, claimed: Claimed) -> None:
        """Keep a claimed room without running it, or delete it if even closing it has ended a process."""
        if claimed.checkpoint.is_last_attempt:
            await self.delete(room, claimed, "whose process ended while it was being closed")
            return
        log.error(
            "the room {room} is not resumed, because its process keeps crashing or hanging; {remedy}",
            room=room[1],
            remedy=HELD_REMEDY,
        )
        expires_at = self._hub.clock.seconds() + HELD_S_MAX
        self.held[room] = _HeldRoom(claimed, expires_at, _describe(claimed.checkpoint, "crashes"))

    def list_expired(self) -> list[RoomKey]:
        """Return the rooms that have been held for too long."""
        now = self._hub.clock.seconds()
        return [room for room, held in self.held.items() if now >= held.expires_at]

    async def release_to_resume(self, room: RoomKey) -> None:
        """Let any host resume a held room."""
        claimed = self.held.pop(room).claimed
        await self._store.give_back(room, claimed, "release", crashes.allow_attempt(claimed))

    async def release_for_stop(self, room: RoomKey) -> None:
        """Leave a held room to a process that starts later, and may have new code."""
        claimed = self.held.pop(room).claimed
        checkpoint = crashes.allow_attempt_after_restart(claimed, self._hub.unix_time())
        await self._store.give_back(room, claimed, "release", checkpoint)

    async def release_to_close(self, room: RoomKey, interruption: str) -> None:
        """Store the end of a held room. The host that claims it next calls its ``closed``."""
        claimed = self.held.pop(room).claimed
        try:
            await self._store.give_back(room, claimed, "release", crashes.allow_closing(claimed, interruption))
        except (errors.Full, errors.LimitExceeded) as error:
            await self.delete(room, claimed, f"whose end cannot be stored: {error}")

    # --- unrestorable rooms -------------------------------------------------------------------------------------------

    def list_postponed(self) -> set[RoomKey]:
        """Return the rooms that this host should not try to restore yet."""
        now = self._hub.clock.seconds()
        return {room for room, failed in self._failed_restores.items() if now < failed.retry_at}

    async def postpone(self, room: RoomKey, claimed: Claimed, reason: str) -> None:
        """Leave a room that cannot be restored to another host or release, or delete it if that has taken too long."""
        # Attempts are counted instead of the checkpoint's age, because nobody sees the problem during an outage.
        saved_at = claimed.checkpoint.saved_at
        earlier = self._failed_restores.get(room)
        reported_s = 0.0
        if earlier is not None and earlier.saved_at == saved_at:
            reported_s = earlier.reported_s + RESTORE_AGAIN_S
        now = self._hub.clock.seconds()
        description = _describe(claimed.checkpoint, "unrestorable")
        self._failed_restores[room] = _FailedRestore(saved_at, reported_s, now + RESTORE_AGAIN_S, description)

        count = sum(now < failed.retry_at + RESTORE_AGAIN_S for failed in self._failed_restores.values())
        self._problems.report(
            "a checkpoint waits for a release that can restore it", f"{room[1]} ({count} in all): {reason}", room=room
        )
        if reported_s < UNRESTORABLE_S_MAX and not claimed.checkpoint.is_last_attempt:
            self._unrestorable.add(room)
            await self._store.give_back(room, claimed, "release")
        else:
            await self.delete(room, claimed, f"which cannot be restored: {reason}")

    async def withdraw_problems_of_deleted_rooms(self) -> None:
        """Stop reporting the unrestorable rooms that another host has deleted. Store failures are not raised."""
        taken = self._failed_restores.keys() - self._unrestorable
        rooms = sorted(filter(self._problems.has_recent_failure, taken))[:LOOKUP_ROOMS_MAX]
        if not rooms:
            return
        try:
            summaries = await self._store.request(Lookup(rooms))
        except errors.RelayError:
            return  # The next heartbeat tries again.
        for room in set(rooms) - {summary.room for summary in summaries}:
            self._problems.withdraw(room)

    def has_failed_to_restore(self, room: RoomKey, claimed: Claimed) -> bool:
        """Return whether the failure concerned this checkpoint, and not an earlier one of the same name."""
        failed = self._failed_restores.get(room)
        return failed is not None and failed.saved_at == claimed.checkpoint.saved_at

    def forget_failure(self, room: RoomKey) -> None:
        """Stop listing a room as unrestorable."""
        self._failed_restores.pop(room, None)
        self._unrestorable.discard(room)

    async def delete(self, room: RoomKey, claimed: Claimed, cause: str) -> None:
        """Delete a claimed room without calling its ``closed``."""
        log.warn("deleting the room {room}, {cause}", room=room[1], cause=cause)
        await self._store.give_back(room, claimed, "delete")
        self.forget_failure(room)


def _describe(checkpoint: Checkpoint, cause: str) -> StoredRoom:
    try:
        transfer = msgspec.msgpack.decode(checkpoint.room, type=PrepareMigration)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:  # This may be why the room is set aside.
        return StoredRoom(cause, checkpoint.saved_at, players=len(checkpoint.sessions))
    spectators = sum(member.spectator for member in transfer.members)
    return StoredRoom(
        cause,
        created_at=checkpoint.saved_at - transfer.now,
        players=len(transfer.members) - spectators,
        spectators=spectators,
        is_locked=transfer.locked,
        is_private=bool(transfer.code),
        properties=transfer.properties,
    )
