"""Hosts the game rooms that run on this node, and migrates them to other nodes when this node is drained.

    running ──drain──▶ stopped ── PrepareMigration ─▶ restored on the new node ── CommitMigration ─▶ running there
                          │ requests wait                                        requests here are forwarded
                          └── no node accepts it: running here again

A room never runs on two nodes. The new node starts it only on ``CommitMigration``. After sending that message, the old
node never restarts the room.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay import errors
from relay.core.rooms import messages, migration
from relay.core.rooms.matchmaking import survey
from relay.core.rooms.messages import (
    CommitMigration,
    FindRequest,
    FindResponse,
    JoinRequest,
    LeaveRequest,
    MemberCall,
    PrepareMigration,
)
from relay.core.rooms.room_types import RoomTypes
from relay.core.rooms.runner import RoomEnvironment, RoomRunner
from relay.core.rooms.transport import HERE
from relay.wire import rooms
from relay.wire.message import Message
from relay.wire.rooms import Input, JoinCriteria, RoomListing, Seat

log = Logger(namespace="relay.rooms")

Key = tuple[str, str]
"""A room's realm and name."""

TRACE_TURNS: Final = 4
"""How long a node remembers where a room migrated to, in multiples of ``nodes_timeout_s``.

It is also how long a node waits for ``CommitMigration``.
"""
ANSWERS: Final[dict[type, Any]] = {JoinRequest: Seat, MemberCall: bytes, LeaveRequest: None}

_input: Final = msgspec.json.Decoder(Input).decode


class RoomHost:
    """Creates, runs and migrates this node's rooms.

    Args:
        draining: Returns whether this node should move its rooms away and accept no new ones.

    Attributes:
        moved: The number of rooms that have migrated away.
    """

    def __init__(self, environment: RoomEnvironment, classes: RoomTypes, draining: Callable[[], bool]) -> None:
        self.runners: dict[Key, RoomRunner] = {}
        self.moved = 0
        self._environment = environment
        self._room_types = classes
        self._draining = draining
        self._leaving: dict[Key, list[Deferred[None]]] = {}
        self._arrived: dict[Key, RoomRunner] = {}
        self._gone: dict[Key, tuple[int, RoomListing]] = {}

    def told(self, realm: str, room: str, session: str, message: Message) -> None:
        """Pass a session's input or connection state to its room.

        While the room is migrating, the message is dropped. No harm is done, because inputs and connection states are
        sent repeatedly.
        """
        runner = self.runners.get((realm, room))
        occupant = None if runner is None else runner.occupants.get(session)
        if runner is None or occupant is None or (self._leaving and (realm, room) in self._leaving):
            return
        if message.name == rooms.INPUT:
            received = _input(message.body)
            occupant.confirmed(received.tick)
            if received.seq > occupant.seq and not occupant.member.spectator:
                occupant.seq, occupant.value = received.seq, received.value
        else:
            runner.present(occupant, message.name == messages.BACK)

    def find(self, realm: str, find: FindRequest) -> FindResponse:
        """Return this node's rooms that match the request, and the node's load."""
        wish, limits = find.wish, self._environment.hub.config.rooms
        if wish.room.rpartition(".")[0] + ".*" not in self._room_types.by_pattern:
            return FindResponse([], None)
        if wish.room in self._room_types.by_pattern:
            runners = [each for each in self.runners.values() if each.realm == realm and _fits(each, find)]
            found = sorted(map(_listed, runners), key=lambda each: -each.players)[: limits.listed_max]
        elif (realm, wish.room) in self.runners:
            found = [_listed(self.runners[realm, wish.room])]
        else:
            found = [self._gone[realm, wish.room][1]] if (realm, wish.room) in self._gone else []
        return FindResponse(found, len(self.runners) if self._has_capacity() else None)

    async def answer(self, realm: str, question: JoinRequest | MemberCall | LeaveRequest) -> object:
        """Handle a join, call or leave request, forwarding it if the room has migrated. Raises ``RelayError``."""
        key = realm, question.room
        while key in self._leaving:
            self._leaving[key].append(Deferred())
            await self._leaving[key][-1]
        runner = self.runners.get(key)
        if runner is not None and runner.closing and isinstance(question, JoinRequest):
            runner.step()  # run its final step now, to free the name
        if isinstance(question, JoinRequest) and question.new:
            return self._create(realm, question)
        if runner is None and key in self._gone:
            return await self._environment.nodes.ask(self._gone[key][0], realm, question, ANSWERS[type(question)])
        if runner is None or runner.closing:
            raise errors.NotFound(f"there is no room {question.room}")
        if isinstance(question, JoinRequest):
            return runner.enter(question.match)
        occupant = runner.occupants.get(question.session)
        if isinstance(question, LeaveRequest):
            if occupant is not None and occupant.member.id == question.member:
                runner.remove(occupant, "left")
            return None
        if occupant is None:
            raise errors.NotFound(f"this session is not in {question.room}")
        if not runner.kind.answers:
            raise errors.NoProvider(f"{question.room} does not handle requests", temporary=False)
        value, room = msgspec.json.decode(question.value), runner.room
        return runner.call(
            "asked", function=lambda: msgspec.json.encode(room.asked(occupant.member, question.name, value))
        )

    def beat(self, all_of_them: bool) -> None:
        """Send heartbeats to the nodes that have the sessions of the rooms' members.

        A heartbeat says whether the room considers the member connected. The session's node replies if that is wrong,
        which is how a room learns that a member has reconnected. If no node has the session, the member is marked as
        disconnected.

        Args:
            all_of_them: Whether to send a heartbeat for every member, rather than only for the disconnected ones.
        """
        for key, runner in list(self.runners.items()):
            for occupant in list(runner.occupants.values()):
                if (occupant.member.away or all_of_them) and not runner.beat(occupant) and key not in self._leaving:
                    runner.present(occupant, False)

    def end(self) -> None:
        """Close all rooms."""
        for runner in list(self.runners.values()):
            runner.end()

    # --- migration --------------------------------------------------------------------------------------------------

    async def move_all(self) -> None:
        """Migrate the rooms one at a time, for as long as this node is draining and other nodes accept them.

        The other nodes are asked for their load once per room class, rather than once per room. Otherwise an
        unresponsive node would delay the migration of every room.
        """
        loads: dict[str, dict[int, int]] = {}
        for key, runner in list(self.runners.items()):
            if not self._draining():
                return
            others = loads.get(runner.kind.pattern)
            if others is None:
                find = FindRequest(JoinCriteria(key[1]))
                found = await survey(self._environment.nodes, key[0], find, require_all=False)
                others = {node: each.load for node, each in found.items() if node != HERE and each.load is not None}
                loads[runner.kind.pattern] = others
            if others and self.runners.get(key) is runner and not runner.closing:
                await self._move(key, runner, others)

    def arrive(self, realm: str, arrive: PrepareMigration) -> None:
        """Restore a migrating room without starting it. Raises ``RelayError``."""
        key = realm, arrive.room
        runner = self._new_runner(*key)
        migration.unpack(runner, arrive)
        self._arrived[key] = runner
        self._expire_later(self._arrived, key)

    def go(self, realm: str, go: CommitMigration) -> None:
        """Start a room that was restored by ``arrive``. Raises ``RelayError``."""
        runner = self._arrived.pop((realm, go.room), None)
        if runner is None or (realm, go.room) in self.runners:
            raise errors.Gone(f"no migration of {go.room} is pending on this node")
        self._run(runner)
        for occupant in list(runner.occupants.values()):
            runner.beat(occupant)

    async def _move(self, key: Key, runner: RoomRunner, others: dict[int, int]) -> None:
        runner.stop()
        self._leaving[key] = []
        try:
            node = await self._offer(runner, others)
            await self._hand_over(key, runner, node)
        except errors.RelayError as error:
            if runner.stays != str(error):
                runner.stays = str(error)
                log.warn("room {room} cannot move to another node: {error}", room=runner.name, error=runner.stays)
        finally:
            if self.runners.get(key) is runner:
                runner.start()
            for waiting in self._leaving.pop(key):
                waiting.callback(None)

    async def _offer(self, runner: RoomRunner, others: dict[int, int]) -> int:
        """Offer a room to the least loaded nodes in turn, and return the one that accepts. Raises ``RelayError``.

        ``others`` maps nodes to their numbers of rooms. This method increments the entry of the node that accepts, and
        removes the entries of unavailable nodes.
        """
        arrive, most = migration.packed(runner), self._environment.hub.config.rooms.move_bytes_max
        if len(runner.call("save", function=lambda: msgspec.msgpack.encode(arrive))) > most:
            raise errors.LimitExceeded(f"its state exceeds {most} bytes (rooms.move_bytes_max)")
        emptiest = sorted(others, key=others.__getitem__)
        for node in emptiest:
            try:
                await self._environment.nodes.ask(node, runner.realm, arrive, type(None))
            except errors.RelayError as error:
                if isinstance(error, errors.DeadlineExceeded | errors.NoReceiver | errors.Unavailable):
                    del others[node]
                if node == emptiest[-1]:
                    raise
            else:
                others[node] += 1
                break
        return node

    async def _hand_over(self, key: Key, runner: RoomRunner, node: int) -> None:
        if self.runners.pop(key, None) is None:
            return  # this node was stopped in the meantime
        self._gone[key] = node, _listed(runner)
        self._expire_later(self._gone, key)
        await self._environment.nodes.ask(node, key[0], CommitMigration(key[1]), type(None))
        self.moved += 1

    # --- helpers ----------------------------------------------------------------------------------------------------

    def _has_capacity(self) -> bool:
        most = self._environment.hub.config.rooms.rooms_max
        return not self._draining() and len(self.runners) + len(self._arrived) < most

    def _new_runner(self, realm: str, name: str) -> RoomRunner:
        if (realm, name) in self.runners:
            raise errors.Conflict(f"the room {name} exists already")
        if not self._has_capacity():
            raise errors.Unavailable("the node is draining or has reached its room limit (rooms.rooms_max)")
        return RoomRunner(
            self._environment, self._room_types.of(name), realm, name, lambda: self.runners.pop((realm, name), None)
        )

    def _run(self, runner: RoomRunner) -> None:
        self._gone.pop((runner.realm, runner.name), None)
        self.runners[runner.realm, runner.name] = runner
        runner.start()

    def _create(self, realm: str, enter: JoinRequest) -> Seat:
        creator = enter.match.user or enter.match.session
        most = self._environment.hub.config.rooms.rooms_per_creator_max
        if sum(each.creator == creator and each.realm == realm for each in self.runners.values()) >= most:
            raise errors.LimitExceeded(f"a user may create at most {most} rooms per node (rooms.rooms_per_creator_max)")
        runner, wish = self._new_runner(realm, enter.room), enter.match.wish
        runner.creator = creator
        runner.room.properties = dict(wish.properties)
        runner.code = self._environment.word(9) if wish.private else ""
        runner.call("created")
        self._run(runner)
        try:
            knowing = msgspec.structs.replace(wish, code=runner.code)
            return runner.enter(msgspec.structs.replace(enter.match, wish=knowing))
        except errors.RelayError:
            runner.end()
            raise

    def _expire_later(self, table: dict[Key, Any], key: Key) -> None:
        hub, value = self._environment.hub, table[key]
        hub.wheel.after(
            TRACE_TURNS * hub.config.rooms.nodes_timeout_s, lambda: table.get(key) is value and table.pop(key)
        )


def _listed(runner: RoomRunner) -> RoomListing:
    room = runner.room
    return RoomListing(
        runner.name, len(room.players), room.seats, len(room.watchers), room.locked, dict(room.properties)
    )


def _fits(runner: RoomRunner, find: FindRequest) -> bool:
    room, wish = runner.room, find.wish
    if runner.kind.pattern != wish.room or runner.code or runner.closing or find.session in runner.occupants:
        return False
    if any(name not in room.properties or room.properties[name] != value for name, value in wish.properties.items()):
        return False
    if wish.spectator:
        return len(room.watchers) < room.spectators
    return not find.session or (not room.locked and len(room.players) < room.seats)
