"""Tells a room that is paused or being recovered from one that is gone. A client gives up its seat in the latter."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from twisted.internet.task import deferLater

from relay import errors
from relay.core.rooms.checkpoints.requests import RESUMABLE_S, Lookup, RoomKey, SeatLookup, Summary
from relay.core.rooms.checkpoints.store_client import StoreClient
from relay.core.rooms.messages import MatchRequest
from relay.core.rooms.room_types import RoomTypes

if TYPE_CHECKING:
    from relay.core.hub import Hub

NAME_WAIT_S: Final = 1.0
"""How long the creation of a room waits for the ``closed`` of the previous one with that name."""
NAME_POLL_S: Final = 0.1
LOOKUP_ROOMS_MAX: Final = 100


def paused_error(room: str) -> errors.Unavailable:
    """Return the error for a request that a room cannot handle at the moment."""
    return errors.Unavailable(f"{room} is paused until it has been saved or recovered; try again", outcome="not_done")


class RoomLookups:
    """Looks up stored rooms for the matchmaker, the gateway and the host.

    Attributes:
        is_store_reachable: Whether the store has answered the latest heartbeat.
    """

    def __init__(self, hub: Hub, classes: RoomTypes, store: StoreClient) -> None:
        self.is_store_reachable = True
        self.drain_s = 0.0  # During a stop, rooms stay paused while the node waits this long for other matches.
        self._hub = hub
        self._room_types = classes
        self._store = store
        self._silent_rooms: set[RoomKey] = set()
        self._sessions_by_room: dict[RoomKey, list[str]] = {}
        self._is_refreshing = False

    async def require_gone(self, realm: str, room: str, needs_name: bool = False, keeps_crashing: bool = False) -> None:
        """Raise ``Unavailable`` if a room that runs nowhere may return, or, with ``needs_name``, is still stored."""
        if not self._room_types.is_checkpointed(room):
            return
        clock = self._hub.clock
        deadline = clock.seconds() + NAME_WAIT_S
        while summary := await self._look_up(realm, room):
            if not summary.is_finished and self._is_recent(summary):
                if keeps_crashing:
                    raise errors.RoomSetAside(f"{room} is set aside after crashes; an operator must resume or close it")
                raise paused_error(room)
            if not needs_name:
                return
            if clock.seconds() >= deadline:
                raise errors.Unavailable(f"the previous match in {room} has not stored its result yet; try again")
            await deferLater(clock, NAME_POLL_S)

    async def find_own_rooms(self, realm: str, match: MatchRequest) -> list[str]:
        """Return the stored rooms in which a join by pattern might regain a seat. Raises ``Unavailable``."""
        pattern = match.wish.room
        if not match.returning_user or not pattern.endswith("*") or not self._room_types.is_checkpointed(pattern):
            return []
        names: list[str] = await self._read(pattern, SeatLookup(realm, pattern, match.returning_user, match.session))
        return names

    async def _look_up(self, realm: str, room: str) -> Summary | None:
        summaries: list[Summary] = await self._read(room, Lookup([(realm, room)]))
        return summaries[0] if summaries else None

    async def _read(self, room: str, request: Lookup | SeatLookup) -> Any:
        unreadable = f"the checkpoint of {room} cannot be read now; try again"
        if not self.is_store_reachable:  # The matchmaker handles one join at a time, so timeouts would add up.
            raise errors.Unavailable(unreadable)
        try:
            return await self._store.request(request)
        except errors.RelayError:
            raise errors.Unavailable(unreadable) from None

    def may_return(self, realm: str, room: str, session: str, silent_s: float) -> bool:
        """Return whether a session should keep waiting for a silent room. Ask again after each ``refresh``."""
        if silent_s > RESUMABLE_S + self.drain_s or not self._room_types.is_checkpointed(room):
            return False
        self._silent_rooms.add((realm, room))
        sessions = self._sessions_by_room.get((realm, room))
        return sessions is None or session in sessions

    def goes_on_without(self, realm: str, room: str, session: str) -> bool:
        """Return whether the last ``refresh`` has found a checkpoint of the room that has only other sessions."""
        sessions = self._sessions_by_room.get((realm, room), [])
        return bool(sessions) and session not in sessions

    async def refresh(self) -> None:
        """Look up the rooms about which ``may_return`` has been asked since the last time."""
        if self._is_refreshing:
            return
        silent_rooms = list(self._silent_rooms)
        self._silent_rooms.clear()
        found: dict[RoomKey, list[str]] = {room: [] for room in silent_rooms}
        self._is_refreshing = True
        try:
            for start in range(0, len(silent_rooms), LOOKUP_ROOMS_MAX):
                summaries = await self._store.request(Lookup(silent_rooms[start : start + LOOKUP_ROOMS_MAX]))
                found.update((summary.room, summary.sessions) for summary in summaries)
        except errors.RelayError:
            found.clear()  # Nothing is known, so the sessions keep waiting.
        finally:
            self._is_refreshing = False
        self._sessions_by_room = found

    def _is_recent(self, summary: Summary) -> bool:
        return self._hub.unix_time() - summary.saved_at <= RESUMABLE_S + summary.drain_s
