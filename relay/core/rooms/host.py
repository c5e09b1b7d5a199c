"""The rooms that live on this node, and how they leave it.

    running ──the node drains──▶ stopped ── Arrive ─▶ there: made, but waits ── Go ─▶ there: running
                                    │ questions wait                                  here: questions are passed on
                                    └── no node takes it: running again

A room never runs twice: the other node starts it only on ``CommitMigration``, and once that is sent this one never does
again.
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
"""Realm and name."""

TRACE_TURNS: Final = 4
"""For so many times ``nodes_timeout_s`` a node remembers where a room has gone, and keeps one that waits for
``CommitMigration``."""
ANSWERS: Final[dict[type, Any]] = {JoinRequest: Seat, MemberCall: bytes, LeaveRequest: None}

_input: Final = msgspec.json.Decoder(Input).decode


class RoomHost:
    """``draining()``: whether this node is to have no rooms. ``moved``: how many have left it."""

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
        """Something of a session. What comes for a room that moves is lost, and said again."""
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
        """See ``FindRequest``."""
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
        """Raises ``RelayError``."""
        key = realm, question.room
        while key in self._leaving:
            self._leaving[key].append(Deferred())
            await self._leaving[key][-1]
        stage = self.stages.get(key)
        if stage is not None and stage.closing and isinstance(question, JoinRequest):
            stage.step()  # its last, so that the name is free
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
            raise errors.NoProvider(f"{question.room} answers no questions", temporary=False)
        value, room = msgspec.json.decode(question.value), stage.room
        return stage.call(
            "asked", function=lambda: msgspec.json.encode(room.asked(sitter.member, question.name, value))
        )

    def beat(self, all_of_them: bool) -> None:
        """Tell gateways that their rooms are here; without ``all_of_them`` only those of members who are away."""
        for key, stage in list(self.stages.items()):
            for sitter in list(stage.sitters.values()):
                if (sitter.member.away or all_of_them) and not stage.beat(sitter) and key not in self._leaving:
                    stage.present(sitter, False)

    def end(self) -> None:
        """Close all."""
        for stage in list(self.stages.values()):
            stage.end()

    # --- moves ------------------------------------------------------------------------------------------------------

    async def move_all(self) -> None:
        """One after the other, as long as this node drains and others take them. The others are asked for their load
        once for each class, so that a silent one is not waited for with each room."""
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
        """Raises ``RelayError``."""
        key = realm, arrive.room
        stage = self._stage(*key)
        migration.unpack(stage, arrive)
        self._arrived[key] = stage
        self._for_a_while(self._arrived, key)

    def go(self, realm: str, go: CommitMigration) -> None:
        """Raises ``RelayError``."""
        stage = self._arrived.pop((realm, go.room), None)
        if stage is None or (realm, go.room) in self.stages:
            raise errors.Gone(f"{go.room} does not wait here")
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
        """The node that has taken it. ``others``: the load of each; those that take no rooms after all are taken out.
        Raises ``RelayError``."""
        arrive, most = migration.packed(stage), self._house.hub.config.rooms.move_bytes_max
        if len(stage.call("save", function=lambda: msgspec.msgpack.encode(arrive))) > most:
            raise errors.LimitExceeded(f"it has more than {most} bytes (rooms.move_bytes_max)")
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
            return  # the node has stopped meanwhile
        self._gone[key] = node, _listed(stage)
        self._for_a_while(self._gone, key)
        await self._house.nodes.ask(node, key[0], CommitMigration(key[1]), type(None))
        self.moved += 1

    # --- inside -----------------------------------------------------------------------------------------------------

    def _has_room(self) -> bool:
        return not self._draining() and len(self.stages) + len(self._arrived) < self._house.hub.config.rooms.rooms_max

    def _stage(self, realm: str, name: str) -> RoomRunner:
        if (realm, name) in self.stages:
            raise errors.Conflict(f"the room {name} exists already")
        if not self._has_room():
            raise errors.Unavailable("the node drains, or has as many rooms as it may (rooms.rooms_max)")
        return RoomRunner(self._house, self._kinds.of(name), realm, name, lambda: self.stages.pop((realm, name), None))

    def _run(self, stage: RoomRunner) -> None:
        self._gone.pop((stage.realm, stage.name), None)
        self.stages[stage.realm, stage.name] = stage
        stage.start()

    def _create(self, realm: str, enter: JoinRequest) -> Seat:
        creator, most = enter.match.user or enter.match.session, self._house.hub.config.rooms.rooms_per_creator_max
        if sum(each.creator == creator and each.realm == realm for each in self.stages.values()) >= most:
            raise errors.LimitExceeded(f"a user makes at most {most} rooms on a node (rooms.rooms_per_creator_max)")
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
