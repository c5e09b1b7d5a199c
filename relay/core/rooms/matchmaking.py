"""Matchmaking: chooses a room for a session, and the node on which to create a new room.

All join requests for one room class (one type of game room) go to one node, which handles them one at a time.
Simultaneous players therefore fill the same room, and no room name is used twice. The matchmaking node is stateless: it
queries all nodes for each request, so any other node can replace it. During a network partition, both sides may create
a room with the same name.

A room whose ``admit`` is asynchronous, or that saves a checkpoint, first only reserves a seat. The next request can
then be handled while it waits.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from twisted.internet.defer import DeferredLock
from twisted.internet.task import deferLater

from relay import errors
from relay.core.rooms.messages import FindRequest, FindResponse, JoinRequest, JoinResponse, MatchRequest, RoomAccess
from relay.core.rooms.room_types import GENERATED_MARK
from relay.core.rooms.transport import RoomTransport
from relay.util.node_ids import NodeMask
from relay.wire.rooms import Seat

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.rooms.checkpoints.lookups import RoomLookups

ADMISSION_TIMEOUT_FACTOR: Final = 2
"""The timeout for a request that waits for an asynchronous ``admit``, in multiples of ``nodes_timeout_s``."""


class Placement(NamedTuple):
    """The node of the chosen room, its response, and whether the room is new, or holds the user's seat."""

    node: NodeMask
    response: JoinResponse
    is_new: bool
    is_held: bool = False


def least_loaded(responses: dict[int, FindResponse]) -> list[int]:
    """Return the nodes that accept new rooms, least loaded first."""
    return sorted(
        (node for node, response in responses.items() if response.load is not None),
        key=lambda node: responses[node].load or 0,
    )


class Matchmaker:
    """Assigns sessions to rooms, one request at a time. ``random_id(size)`` returns ``size`` random bytes as text."""

    def __init__(
        self, hub: Hub, nodes: RoomTransport, random_id: Callable[[int], str], stored_rooms: RoomLookups | None = None
    ) -> None:
        self._hub = hub
        self._stored_rooms = stored_rooms
        self._nodes = nodes
        self._random_id = random_id
        self._locks: dict[tuple[str, str], DeferredLock] = {}
        self._waiting = 0

    async def match(self, realm: str, match: MatchRequest) -> JoinResponse:
        """Find or create a room for a session, and return the session's seat (its place in the room).

        For a request without a session, return the new room's name and code. Raises ``RelayError``.
        """
        if self._waiting >= self._hub.config.rooms.joins_waiting_max:
            raise errors.LimitExceeded("too many joins are waiting (rooms.joins_waiting_max)", temporary=True)

        self._waiting += 1
        try:
            return await self._place_and_admit(realm, match)
        finally:
            self._waiting -= 1

    async def _place_and_admit(self, realm: str, match: MatchRequest) -> JoinResponse:
        tried_rooms: list[str] = []
        while True:  # After ``match.tries`` rooms, ``_place`` either creates one or fails.
            node, response, is_new, is_held = await self._place_exclusively(realm, match, tried_rooms)
            if not match.session or not isinstance(response, RoomAccess):
                return response

            request = JoinRequest(response.room, match.with_code(response.code), regains=is_held)
            try:
                return await self._nodes.request(node, realm, request, Seat, ADMISSION_TIMEOUT_FACTOR)
            except errors.NotFound, errors.Full:
                if is_held:  # The seat has expired meanwhile, or its player is back.
                    match = msgspec.structs.replace(match, rejoin_by_user=False)
                    continue
                is_named = response.room == match.wish.room
                if is_new or is_named:
                    raise
                tried_rooms.append(response.room)

    async def _place_exclusively(self, realm: str, match: MatchRequest, tried_rooms: list[str]) -> Placement:
        # This precedes the lock, so that other joins do not wait for the store.
        own_rooms = []
        if self._stored_rooms is not None and not tried_rooms:
            own_rooms = await self._stored_rooms.find_own_rooms(realm, match)

        key = realm, match.wish.room.rpartition(".")[0]
        lock = self._locks.setdefault(key, DeferredLock())
        try:
            async with lock:
                # Yield to the reactor, or a thousand waiting joins would run nested on the stack.
                if lock.waiting:
                    await deferLater(self._hub.clock, 0)
                return await self._place(realm, match, tried_rooms, own_rooms)
        finally:
            if not lock.locked and self._locks.get(key) is lock:
                del self._locks[key]

    async def _place(self, realm: str, match: MatchRequest, tried_rooms: list[str], own_rooms: list[str]) -> Placement:
        criteria = match.wish
        # A private room always gets a generated name, so that no later room inherits what its channels keep.
        is_named = not (criteria.room.endswith("*") or criteria.private)
        join_id = match.join_id if match.is_retry else ""
        find = FindRequest(criteria, match.session, join_id, match.returning_user, own_rooms)
        search = self._nodes.search.locate if is_named else self._nodes.search.ask_all
        responses = await search(realm, find)
        for node, response in responses.items():
            if response.chosen_room and not tried_rooms:
                return await self._request_seat(node, realm, JoinRequest(response.chosen_room, match, may_reserve=True))
        for node, response in responses.items():
            if response.held_room:
                return Placement(node, RoomAccess(response.held_room, code=""), is_new=False, is_held=True)

        # A user whose match is between two nodes must not be given a second one.
        if self._stored_rooms is not None:
            for room in own_rooms:
                if not any(room in response.active_rooms for response in responses.values()):
                    await self._stored_rooms.require_gone(realm, room)

        candidates = [(listing, node) for node, response in responses.items() for listing in response.rooms]
        candidates.sort(key=lambda candidate: -candidate[0].players)
        if is_named and candidates and not criteria.join:
            raise errors.Conflict(f"the room {criteria.room} exists already")

        untried = [(listing, node) for listing, node in candidates if listing.room not in tried_rooms]
        for listing, node in untried[: match.tries - len(tried_rooms)] if criteria.join else ():
            try:
                return await self._request_seat(node, realm, JoinRequest(listing.room, match, may_reserve=True))
            except errors.NotFound:
                continue
            except errors.Full:
                if is_named:
                    raise

        if is_named and self._stored_rooms is not None:
            keeps_crashing = any(response.keeps_crashing for response in responses.values())
            await self._stored_rooms.require_gone(realm, criteria.room, criteria.create, keeps_crashing)
        # A client with a code expects a private room, and must not end up in a public one.
        if not criteria.create or (is_named and criteria.code):
            raise errors.NotFound(
                f"there is no room {criteria.room}" + ("" if is_named else " that fits and has a free seat")
            )
        if GENERATED_MARK in criteria.room:
            raise errors.NotFound(
                f"cannot create the room {criteria.room}, because only relay gives out names with {GENERATED_MARK}"
            )
        refusal = errors.Unavailable("no node can host another room: all are draining or have reached rooms.rooms_max")
        for node in least_loaded(responses):
            name = criteria.room if is_named else criteria.room.removesuffix("*") + GENERATED_MARK + self._random_id(6)
            try:
                return await self._request_seat(node, realm, JoinRequest(name, match, new=True, may_reserve=True))
            except errors.Unavailable as error:
                refusal = error  # the node started draining or filled up after the survey
        raise refusal

    async def _request_seat(self, node: NodeMask, realm: str, request: JoinRequest) -> Placement:
        response_type: Any = JoinResponse  # mypy does not accept a union as a type[T].
        response = await self._nodes.request(node, realm, request, response_type)
        return Placement(node, response, request.new)
