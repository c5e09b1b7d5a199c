"""Hosts the game rooms that run on this node, and migrates them when the node drains.

    running ──drain──▶ stopped ── PrepareMigration ─▶ restored on the new node ── CommitMigration ─▶ running there
                          │ requests wait                                        requests here are forwarded
                          └── no node accepts it: running here again

A room never runs on two nodes. The new node starts it only on ``CommitMigration``, and once that is sent this node
never restarts it.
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
"""How long a node remembers where a room went, or waits for ``CommitMigration``, in multiples of ``nodes_timeout_s``.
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

    def __init__(self, house: RoomEnvironment, classes: RoomTypes, draining: Callable[[], bool]) -> None:
        self.stages: dict[Key, RoomRunner] = {}
        self.moved = 0
        self._house = house
        self._kinds = classes
        self._draining = draining
        self._leaving: dict[Key, list[Deferred[None]]] = {}
        self._arrived: dict[Key, RoomRunner] = {}
        self._gone: dict[Key, tuple[int, RoomListing]] = {}

    def told(self, realm: str, room: str, session: str, message: Message) -> None:
        """Handle a session's input or connection state. It is dropped during a migration, and is sent again later."""
        stage = self.stages.get((realm, room))
        sitter = None if stage is None else stage.sitters.get(session)
        if stage is None or sitter is None or (self._leaving and (realm, room) in self._leaving):
            return
        if message.name == rooms.INPUT:
            said = _input(message.body)
            sitter.confirmed(said.tick)
            if said.seq > sitter.seq and not sitter.member.spectator:
                sitter.seq, sitter.value = said.seq, said.value
        else:
            stage.present(sitter, message.name == messages.BACK)

    def find(self, realm: str, find: FindRequest) -> FindResponse:
        """Return this node's rooms that match the request, and the node's load."""
        wish, limits = find.wish, self._house.hub.config.rooms
        if wish.room.rpartition(".")[0] + ".*" not in self._kinds.by_pattern:
            return FindResponse([], None)
        if wish.room in self._kinds.by_pattern:
            stages = [each for each in self.stages.values() if each.realm == realm and _fits(each, find)]
            found = sorted(map(_listed, stages), key=lambda each: -each.players)[: limits.listed_max]
        elif (realm, wish.room) in self.stages:
            found = [_listed(self.stages[realm, wish.room])]
        else:
            found = [self._gone[realm, wish.room][1]] if (realm, wish.room) in self._gone else []
        return FindResponse(found, len(self.stages) if self._has_room() else None)

    async def answer(self, realm: str, question: JoinRequest | MemberCall | LeaveRequest) -> object:
        """Handle a join, call or leave request, forwarding it if the room has migrated. Raises ``RelayError``."""
        key = realm, question.room
        while key in self._leaving:
            self._leaving[key].append(Deferred())
            await self._leaving[key][-1]
        stage = self.stages.get(key)
        if stage is not None and stage.closing and isinstance(question, JoinRequest):
            stage.step()  # run its final step now, to free the name
        if isinstance(question, JoinRequest) and question.new:
            return self._create(realm, question)
        if stage is None and key in self._gone:
            return await self._house.nodes.ask(self._gone[key][0], realm, question, ANSWERS[type(question)])
        if stage is None or stage.closing:
            raise errors.NotFound(f"there is no room {question.room}")
        if isinstance(question, JoinRequest):
            return stage.enter(question.match)
        sitter = stage.sitters.get(question.session)
        if isinstance(question, LeaveRequest):
            if sitter is not None and sitter.member.id == question.member:
                stage.remove(sitter, "left")
            return None
        if sitter is None:
            raise errors.NotFound(f"this session is not in {question.room}")
        if not stage.kind.answers:
            raise errors.NoProvider(f"{question.room} does not handle requests", temporary=False)
        value, room = msgspec.json.decode(question.value), stage.room
        return stage.call(
            "asked", function=lambda: msgspec.json.encode(room.asked(sitter.member, question.name, value))
        )

    def beat(self, all_of_them: bool) -> None:
        """Send heartbeats to the gateways of disconnected members or, with ``all_of_them``, of all members."""
        for key, stage in list(self.stages.items()):
            for sitter in list(stage.sitters.values()):
                if (sitter.member.away or all_of_them) and not stage.beat(sitter) and key not in self._leaving:
                    stage.present(sitter, False)

    def end(self) -> None:
        """Close all rooms."""
        for stage in list(self.stages.values()):
            stage.end()

    # --- migration --------------------------------------------------------------------------------------------------

    async def move_all(self) -> None:
        """Migrate the rooms one at a time, for as long as this node is draining and other nodes accept them.

        Node loads are queried once per room class, so that an unresponsive node does not delay every room.
        """
        loads: dict[str, dict[int, int]] = {}
        for key, stage in list(self.stages.items()):
            if not self._draining():
                return
            others = loads.get(stage.kind.pattern)
            if others is None:
                found = await survey(self._house.nodes, key[0], FindRequest(JoinCriteria(key[1])), patient=False)
                others = {node: each.load for node, each in found.items() if node != HERE and each.load is not None}
                loads[stage.kind.pattern] = others
            if others and self.stages.get(key) is stage and not stage.closing:
                await self._move(key, stage, others)

    def arrive(self, realm: str, arrive: PrepareMigration) -> None:
        """Restore a migrating room without starting it. Raises ``RelayError``."""
        key = realm, arrive.room
        stage = self._stage(*key)
        migration.unpack(stage, arrive)
        self._arrived[key] = stage
        self._for_a_while(self._arrived, key)

    def go(self, realm: str, go: CommitMigration) -> None:
        """Start a room that was restored by ``arrive``. Raises ``RelayError``."""
        stage = self._arrived.pop((realm, go.room), None)
        if stage is None or (realm, go.room) in self.stages:
            raise errors.Gone(f"no migration of {go.room} is pending on this node")
        self._run(stage)
        for sitter in list(stage.sitters.values()):
            stage.beat(sitter)

    async def _move(self, key: Key, stage: RoomRunner, others: dict[int, int]) -> None:
        stage.stop()
        self._leaving[key] = []
        try:
            node = await self._offer(stage, others)
            await self._hand_over(key, stage, node)
        except errors.RelayError as error:
            if stage.stays != str(error):
                stage.stays = str(error)
                log.warn("room {room} cannot move to another node: {error}", room=stage.name, error=stage.stays)
        finally:
            if self.stages.get(key) is stage:
                stage.start()
            for waiting in self._leaving.pop(key):
                waiting.callback(None)

    async def _offer(self, stage: RoomRunner, others: dict[int, int]) -> int:
        """Offer a room to the least loaded nodes in turn, and return the one that accepts. Raises ``RelayError``.

        ``others`` maps nodes to their loads. It is updated, and unavailable nodes are removed from it.
        """
        arrive, most = migration.packed(stage), self._house.hub.config.rooms.move_bytes_max
        if len(stage.call("save", function=lambda: msgspec.msgpack.encode(arrive))) > most:
            raise errors.LimitExceeded(f"its state exceeds {most} bytes (rooms.move_bytes_max)")
        emptiest = sorted(others, key=others.__getitem__)
        for node in emptiest:
            try:
                await self._house.nodes.ask(node, stage.realm, arrive, type(None))
            except errors.RelayError as error:
                if isinstance(error, errors.DeadlineExceeded | errors.NoReceiver | errors.Unavailable):
                    del others[node]
                if node == emptiest[-1]:
                    raise
            else:
                others[node] += 1
                break
        return node

    async def _hand_over(self, key: Key, stage: RoomRunner, node: int) -> None:
        if self.stages.pop(key, None) is None:
            return  # this node was stopped in the meantime
        self._gone[key] = node, _listed(stage)
        self._for_a_while(self._gone, key)
        await self._house.nodes.ask(node, key[0], CommitMigration(key[1]), type(None))
        self.moved += 1

    # --- helpers ----------------------------------------------------------------------------------------------------

    def _has_room(self) -> bool:
        return not self._draining() and len(self.stages) + len(self._arrived) < self._house.hub.config.rooms.rooms_max

    def _stage(self, realm: str, name: str) -> RoomRunner:
        if (realm, name) in self.stages:
            raise errors.Conflict(f"the room {name} exists already")
        if not self._has_room():
            raise errors.Unavailable("the node is draining or has reached its room limit (rooms.rooms_max)")
        return RoomRunner(self._house, self._kinds.of(name), realm, name, lambda: self.stages.pop((realm, name), None))

    def _run(self, stage: RoomRunner) -> None:
        self._gone.pop((stage.realm, stage.name), None)
        self.stages[stage.realm, stage.name] = stage
        stage.start()

    def _create(self, realm: str, enter: JoinRequest) -> Seat:
        creator, most = enter.match.user or enter.match.session, self._house.hub.config.rooms.rooms_per_creator_max
        if sum(each.creator == creator and each.realm == realm for each in self.stages.values()) >= most:
            raise errors.LimitExceeded(f"a user may create at most {most} rooms per node (rooms.rooms_per_creator_max)")
        stage, wish = self._stage(realm, enter.room), enter.match.wish
        stage.creator = creator
        stage.room.properties = dict(wish.properties)
        stage.code = self._house.word(9) if wish.private else ""
        stage.call("created")
        self._run(stage)
        try:
            knowing = msgspec.structs.replace(wish, code=stage.code)
            return stage.enter(msgspec.structs.replace(enter.match, wish=knowing))
        except errors.RelayError:
            stage.end()
            raise

    def _for_a_while(self, table: dict[Key, Any], key: Key) -> None:
        hub, value = self._house.hub, table[key]
        hub.wheel.after(
            TRACE_TURNS * hub.config.rooms.nodes_timeout_s, lambda: table.get(key) is value and table.pop(key)
        )


def _listed(stage: RoomRunner) -> RoomListing:
    room = stage.room
    return RoomListing(
        stage.name, len(room.players), room.seats, len(room.watchers), room.locked, dict(room.properties)
    )


def _fits(stage: RoomRunner, find: FindRequest) -> bool:
    room, wish = stage.room, find.wish
    if stage.kind.pattern != wish.room or stage.code or stage.closing or find.session in stage.sitters:
        return False
    if any(name not in room.properties or room.properties[name] != value for name, value in wish.properties.items()):
        return False
    if wish.spectator:
        return len(room.watchers) < room.spectators
    return not find.session or (not room.locked and len(room.players) < room.seats)
