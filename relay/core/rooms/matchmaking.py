"""Matchmaking: chooses a room for a session, and the node on which to create a new room.

All join requests for one room class (one type of game room) go to one node, which handles them one at a time.
Simultaneous players therefore fill the same room, and no room name is used twice. The matchmaking node is stateless: it
queries all nodes for each request, so any other node can replace it. During a network partition, both sides may create
a room with the same name.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred, DeferredList, DeferredLock
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from relay import errors
from relay.core.rooms.messages import FindRequest, FindResponse, JoinRequest, MatchRequest
from relay.core.rooms.transport import RoomTransport
from relay.wire.rooms import Seat

if TYPE_CHECKING:
    from relay.core.hub import Hub

TRIED_MAX: Final = 3
"""The number of matching rooms to try before creating a new one. A room may turn out to be full or closed."""


async def query_all_nodes(
    nodes: RoomTransport, realm: str, find: FindRequest, require_all: bool
) -> dict[int, FindResponse]:
    """Send ``find`` to all nodes, and return their responses by node.

    Nodes that do not respond are normally left out. If ``require_all`` is true, a connected node that times out causes
    an error instead, because it may be running the requested room.
    """
    requests = {
        node: Deferred.fromCoroutine(nodes.request(node, realm, find, FindResponse))
        for node in nodes.node_ids_by_mask()
    }
    responses = {}
    for node, (_, answer) in zip(requests, await DeferredList(requests.values(), consumeErrors=True), strict=True):
        if not isinstance(answer, Failure):
            responses[node] = answer
        elif not isinstance(answer.value, errors.RelayError) or (
            require_all and answer.type is errors.DeadlineExceeded
        ):
            answer.raiseException()
    return responses


def least_loaded(responses: dict[int, FindResponse]) -> list[int]:
    """Return the nodes that accept new rooms, least loaded first."""
    return sorted(
        (node for node, response in responses.items() if response.load is not None),
        key=lambda node: responses[node].load or 0,
    )


class Matchmaker:
    """Assigns sessions to rooms, one request at a time. ``random_id(size)`` returns ``size`` random bytes as text."""

    def __init__(self, hub: Hub, nodes: RoomTransport, random_id: Callable[[int], str]) -> None:
        self._hub = hub
        self._nodes = nodes
        self._random_id = random_id
        self._locks: dict[tuple[str, str], DeferredLock] = {}
        self._waiting = 0

    async def match(self, realm: str, match: MatchRequest) -> Seat:
        """Find or create a room for a session, and return the session's seat (its place in the room).

        Raises ``RelayError``.
        """
        if self._waiting >= self._hub.config.rooms.joins_waiting_max:
            raise errors.LimitExceeded("too many joins are waiting (rooms.joins_waiting_max)", temporary=True)

        key = realm, match.wish.room.rpartition(".")[0]
        lock = self._locks.setdefault(key, DeferredLock())
        self._waiting += 1
        try:
            async with lock:
                # Yield to the reactor, or a thousand waiting joins would run nested on the stack.
                if lock.waiting:
                    await deferLater(self._hub.clock, 0)
                return await self._match(realm, match)
        finally:
            self._waiting -= 1
            if not lock.locked and self._locks.get(key) is lock:
                del self._locks[key]

    async def _match(self, realm: str, match: MatchRequest) -> Seat:
        criteria = match.wish
        is_named = not criteria.room.endswith("*")
        responses = await query_all_nodes(
            self._nodes, realm, FindRequest(criteria, match.session), require_all=is_named
        )
        candidates = [(listing, node) for node, response in responses.items() for listing in response.rooms]
        candidates.sort(key=lambda candidate: -candidate[0].players)
        if is_named and candidates and not criteria.join:
            raise errors.Conflict(f"the room {criteria.room} exists already")

        for listing, node in candidates[:TRIED_MAX] if criteria.join else ():
            try:
                return await self._nodes.request(node, realm, JoinRequest(listing.room, match), Seat)
            except errors.NotFound:
                continue
            except errors.Full:
                if is_named:
                    raise

        if not criteria.create:
            raise errors.NotFound(
                f"there is no room {criteria.room}" + ("" if is_named else " that fits and has a free seat")
            )
        refusal = errors.Unavailable("no node can host another room: all are draining or have reached rooms.rooms_max")
        for node in least_loaded(responses):
            name = criteria.room if is_named else criteria.room[:-1] + self._random_id(6)
            try:
                return await self._nodes.request(node, realm, JoinRequest(name, match, new=True), Seat)
            except errors.Unavailable as error:
                refusal = error  # the node started draining or filled up after the survey
        raise refusal
