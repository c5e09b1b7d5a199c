"""Hosts the game rooms that run on this node, and migrates them to other nodes when this node is drained.

    running ──drain──▶ stopped ── PrepareMigration ─▶ restored on the new node ── CommitMigration ─▶ running there
                          │ requests wait                                        requests here are forwarded
                          └── no node accepts it: running here again

A room never runs on two nodes. The new node starts it only on ``CommitMigration``. After sending that message, the old
node never restarts the room. A checkpointed room moves through the store instead; see ``checkpoints``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay import errors
from relay.core.rooms import messages, migration
from relay.core.rooms.backend_requests import answer_backend_request
from relay.core.rooms.checkpoints.keeper import CheckpointKeeper
from relay.core.rooms.checkpoints.runner import CheckpointedRunner
from relay.core.rooms.differences import compare_rooms
from relay.core.rooms.matchmaking import ADMISSION_TIMEOUT_FACTOR
from relay.core.rooms.messages import (
    BackendCall,
    CloseRequest,
    CommitMigration,
    FindRequest,
    FindResponse,
    HostRequest,
    JoinRequest,
    JoinResponse,
    LeaveRequest,
    MemberCall,
    PrepareMigration,
    RoomAccess,
)
from relay.core.rooms.returning_users import find_held_room, regain_seat
from relay.core.rooms.room_types import RoomTypes
from relay.core.rooms.runner import RoomEnvironment, RoomRunner
from relay.core.rooms.transport import LOCAL
from relay.hosting.invocation import Invocation
from relay.rooms import Member
from relay.util.node_ids import NodeMask
from relay.wire import rooms
from relay.wire.bodies import encode_json
from relay.wire.message import Message
from relay.wire.rooms import Input, JoinCriteria, RoomListing, Seat
from relay.wire.typed.pydantic_dataclasses import mask_dataclasses

log = Logger()

Key = tuple[str, str]
"""A room's realm and name."""

MIGRATED_TTL_FACTOR: Final = 4
"""How long a node remembers where a room migrated to, in multiples of ``nodes_timeout_s``.

It is also how long a node waits for ``CommitMigration``.
"""
RESPONSE_TYPES: Final[dict[type, Any]] = {
    JoinRequest: JoinResponse,
    MemberCall: bytes,
    LeaveRequest: None,
    BackendCall: bytes,
    CloseRequest: bytes,
}
DIFFERENCES_MAX: Final = 100
"""The number of differences that ``reload`` reports."""

_decode_input: Final = msgspec.json.Decoder(Input).decode


class RoomHost:
    """Creates, runs and migrates this node's rooms.

    Args:
        draining: Returns whether this node should move its rooms away and accept no new ones.
        checkpoints: None if no class has checkpoints.

    Attributes:
        moved: The number of rooms that have migrated away.
    """

    def __init__(
        self,
        environment: RoomEnvironment,
        classes: RoomTypes,
        draining: Callable[[], bool],
        checkpoints: CheckpointKeeper | None = None,
    ) -> None:
        self.runners: dict[Key, RoomRunner] = {}
        self.moved = 0
        self._environment = environment
        self._room_types = classes
        self._draining = draining
        self._checkpoints = checkpoints
        self._leaving: dict[Key, list[Deferred[None]]] = {}
        self._admitting: dict[str, list[Deferred[None]]] = {}
        """The retries that wait for a running ``admit``, by join ID."""
        self._arrived: dict[Key, RoomRunner] = {}
        self._migrated: dict[Key, tuple[int, RoomListing]] = {}

    def receive(self, realm: str, room: str, session: str, message: Message) -> None:
        """Pass a session's input or connection state to its room.

        While the room is migrating, the message is dropped. No harm is done, because inputs and connection states are
        sent repeatedly.
        """
        if message.name == rooms.INPUT:
            self.accept_input(realm, session, _decode_input(message.body))
            return

        runner = self.runners.get((realm, room))
        if runner is None or runner.is_paused or (realm, room) in self._leaving:
            return
        if session in runner.occupants:
            runner.set_connected(runner.occupants[session], message.name == messages.BACK)

    def accept_input(self, realm: str, session: str, received: Input) -> None:
        """Keep a session's input for its room's next step, unless the room is migrating."""
        key = (realm, received.room)
        runner = self.runners.get(key)
        occupant = None if runner is None else runner.occupants.get(session)
        if occupant is None or (self._leaving and key in self._leaving):
            return

        occupant.confirmed(received.tick)
        if received.seq > occupant.seq and not occupant.member.spectator:
            occupant.seq = received.seq
            occupant.value = received.value

    def find(self, realm: str, find: FindRequest) -> FindResponse:
        """Return this node's rooms that match the request, and the node's load."""
        if find.ending_for is not None:
            return self._find_ending(realm, find.wish.room, find.ending_for, find.wish.key)

        criteria = find.wish
        limits = self._environment.hub.config.rooms
        is_set_aside = self._checkpoints is not None and (realm, criteria.room) in self._checkpoints.set_aside
        if criteria.room.rpartition(".")[0] + ".*" not in self._room_types.by_pattern:
            return FindResponse([], None, is_set_aside=is_set_aside)

        if criteria.room in self._room_types.by_pattern:
            runners = [runner for runner in self.runners.values() if runner.realm == realm and _matches(runner, find)]
            listings = sorted(map(_listing_of, runners), key=lambda listing: -listing.players)[: limits.listed_max]
        elif (realm, criteria.room) in self.runners:
            runner = self.runners[realm, criteria.room]
            listings = [] if runner.is_paused else [_listing_of(runner)]  # A paused room may be running elsewhere.
        else:
            listings = [self._migrated[realm, criteria.room][1]] if (realm, criteria.room) in self._migrated else []
        load = len(self.runners) if self.has_capacity() else None
        held_room = find_held_room(self.runners.values(), realm, find)
        active_rooms = [name for name in find.own_rooms if self._is_active((realm, name))]
        chosen_room = self._find_chosen_room(realm, find)
        keeps_crashing = self._checkpoints is not None and (realm, criteria.room) in self._checkpoints.set_aside.held
        return FindResponse(listings, load, chosen_room, held_room, active_rooms, is_set_aside, keeps_crashing)

    def _find_ending(self, realm: str, room: str, user: str, key: str) -> FindResponse:
        runner = self.runners.get((realm, room))
        if runner is not None and runner.closing and runner.has_seat(user, key):
            return FindResponse([], None, is_ending=True)
        return FindResponse([], None, ending=self._environment.endings.find(realm, room, user, key))

    def _is_active(self, key: Key) -> bool:
        runner = self.runners.get(key)
        return runner is not None and (runner.closing or not runner.is_paused)

    def _find_chosen_room(self, realm: str, find: FindRequest) -> str:
        if find.join_id:
            for runner in self.runners.values():
                if runner.realm == realm and not runner.closing and runner.has_join(find.session, find.join_id):
                    return runner.name
        return ""

    async def answer(self, realm: str, request: HostRequest) -> object:
        """Handle a request to a room, forwarding it if the room has migrated. Raises ``RelayError``."""
        key = realm, request.room
        checkpoints = self._checkpoints
        # A room may have been set aside because its class has been removed, or has lost its checkpoints.
        if checkpoints is not None and key in checkpoints.set_aside and key not in self.runners:
            if isinstance(request, CloseRequest):
                await checkpoints.close_set_aside(key)
                return b"null"
            if isinstance(request, BackendCall):
                raise errors.Unavailable(f"{request.room} is set aside; see the node's problems", outcome="not_done")
        if checkpoints is not None and self._room_types.is_checkpointed(request.room):
            return await checkpoints.fence(key, request, partial(self._answer, realm, request))
        return await self._answer(realm, request)

    async def _answer(self, realm: str, request: HostRequest) -> object:
        key = realm, request.room
        if isinstance(request, JoinRequest) and request.match.is_retry and not request.may_reserve:
            await self._wait_for_earlier_attempt(request.match.join_id)
        await self._wait_for_migration(key)

        runner = self.runners.get(key)
        if runner is not None and runner.closing and isinstance(request, JoinRequest):
            runner.step()  # run its final step now, to free the name
        if isinstance(request, JoinRequest) and request.new:
            return await self._create(realm, request)
        if runner is None and key in self._migrated:
            node, _ = self._migrated[key]
            response_type = RESPONSE_TYPES[type(request)]
            timeout_factor = ADMISSION_TIMEOUT_FACTOR if isinstance(request, JoinRequest) else 1
            return await self._environment.nodes.request(node, realm, request, response_type, timeout_factor)
        if runner is None or runner.closing:
            raise errors.NotFound(f"there is no room {request.room}")
        if isinstance(request, JoinRequest):
            return await self._join(runner, request)
        if isinstance(request, BackendCall | CloseRequest):
            return answer_backend_request(runner, request)

        occupant = runner.occupants.get(request.session)
        if isinstance(request, LeaveRequest):
            if occupant is not None and occupant.member.id == request.member:
                runner.remove(occupant, "left")
            return None
        if occupant is None:
            raise errors.NotFound(f"this session is not in {request.room}")
        if not runner.room_type.handles_requests:
            raise errors.NoProvider(f"{request.room} does not handle requests", temporary=False)
        name, value = runner.room_type.requests.decode_arguments(request.name, request.value)

        def answer() -> bytes:
            reply = runner.room.asked(occupant.member, name, value)
            return encode_json(mask_dataclasses(runner.room_type.replies.convert(reply)))

        return runner.call("asked", function=answer)

    def send_heartbeats(self, include_all: bool) -> None:
        """Send heartbeats to the nodes that have the sessions of the rooms' members.

        A heartbeat says whether the room considers the member connected. The session's node replies if that is wrong,
        which is how a room learns that a member has reconnected. If no node has the session, the member is marked as
        disconnected.

        Args:
            include_all: Whether to send a heartbeat for every member, rather than only for the disconnected ones.
        """
        for key, runner in list(self.runners.items()):
            for occupant in list(runner.occupants.values()):
                if (
                    (occupant.member.away or include_all)
                    and not runner.send_heartbeat(occupant)
                    and key not in self._leaving
                ):
                    runner.set_connected(occupant, connected=False)

    def end(self) -> None:
        """Close the rooms that have no checkpoints, because the node is stopping."""
        for runner in list(self.runners.values()):
            if not runner.room_type.checkpoint_s:
                runner.end("shutdown")

    def running_matches(self) -> set[object]:
        """Return the rooms whose players a stop would interrupt."""
        return {runner for runner in self.runners.values() if runner.room.players and not runner.room_type.checkpoint_s}

    def is_storing(self) -> bool:
        """Return whether the ``closed`` of any room is still running, or a room has yet to be released."""
        if self._checkpoints is not None and self._checkpoints.has_rooms():
            return True
        return bool(self._environment.closings)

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
            node_loads = loads.get(runner.room_type.pattern)
            if node_loads is None:
                find = FindRequest(JoinCriteria(key[1]))
                responses = await self._environment.nodes.search.ask_all(key[0], find)
                node_loads = {
                    node: response.load
                    for node, response in responses.items()
                    if node != LOCAL and response.load is not None
                }
                loads[runner.room_type.pattern] = node_loads
            if node_loads and self.runners.get(key) is runner and not runner.closing:
                await self._move(key, runner, node_loads)

    def prepare_migration(self, realm: str, transfer: PrepareMigration) -> None:
        """Restore a migrating room without starting it. Raises ``RelayError``."""
        key = realm, transfer.room
        runner = self._new_runner(*key)
        migration.restore_room(runner, transfer)
        self._arrived[key] = runner
        self._expire_later(self._arrived, key)

    def commit_migration(self, realm: str, request: CommitMigration) -> None:
        """Start a room that was restored by ``prepare_migration``. Raises ``RelayError``."""
        runner = self._arrived.pop((realm, request.room), None)
        if runner is None or (realm, request.room) in self.runners:
            raise errors.Gone(f"no migration of {request.room} is pending on this node")
        self._require_unused_name(realm, request.room)
        self.run(runner)
        for occupant in list(runner.occupants.values()):
            runner.send_heartbeat(occupant)

    def reload(self, realm: str, name: str) -> list[str]:
        """Migrate a room from this node to itself, and return the problems. Raises ``NotFound``.

        A room that cannot be saved or restored keeps running, as it does when a real migration fails.
        """
        key = realm, name
        original = self.runners.get(key)
        if original is None or original.closing or original.is_paused or key in self._leaving:
            raise errors.NotFound(f"there is no room {name}")

        try:
            encoded = msgspec.msgpack.encode(migration.serialize_room(original))
            restored = self.build_runner(realm, name)
            migration.restore_room(restored, msgspec.msgpack.decode(encoded, type=PrepareMigration))
        except errors.InternalError:
            return ["the room cannot migrate: saving or restoring it failed; the node's log has the traceback"]
        except (errors.RelayError, msgspec.ValidationError) as error:
            return [f"the room cannot migrate: {error}"]

        original.stop()
        restored.creator = original.creator
        self.run(restored)
        differences = islice(compare_rooms(original.room, restored.room), DIFFERENCES_MAX)
        return [f"{difference.path} {difference.change}" for difference in differences]

    async def _wait_for_migration(self, key: Key) -> None:
        while key in self._leaving:
            self._leaving[key].append(Deferred())
            await self._leaving[key][-1]

    async def _move(self, key: Key, runner: RoomRunner, others: dict[int, int]) -> None:
        if self._checkpoints is not None and runner.room_type.checkpoint_s:
            self._checkpoints.release(key)
            return
        runner.stop()
        self._leaving[key] = []
        try:
            node = await self._offer(runner, others)
            await self._hand_over(key, runner, node)
        except errors.RelayError as error:
            if runner.migration_error != str(error):
                runner.migration_error = str(error)
                log.warn(
                    "room {room} cannot move to another node: {error}", room=runner.name, error=runner.migration_error
                )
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
        transfer = migration.serialize_room(runner)
        emptiest = sorted(others, key=others.__getitem__)
        for node in emptiest:
            try:
                await self._environment.nodes.request(node, runner.realm, transfer, type(None))
            except errors.RelayError as error:
                if isinstance(error, errors.DeadlineExceeded | errors.NoReceiver | errors.Unavailable):
                    del others[node]
                if node == emptiest[-1]:
                    raise
            else:
                others[node] += 1
                break
        return node

    async def _hand_over(self, key: Key, runner: RoomRunner, node: NodeMask) -> None:
        if self.runners.pop(key, None) is None:
            return  # this node was stopped in the meantime
        self._migrated[key] = node, _listing_of(runner)
        self._expire_later(self._migrated, key)
        await self._environment.nodes.request(node, key[0], CommitMigration(key[1]), type(None))
        self.moved += 1

    # --- helpers ----------------------------------------------------------------------------------------------------

    def has_capacity(self) -> bool:
        """Return whether this node accepts another room."""
        rooms_max = self._environment.hub.config.rooms.rooms_max
        count = len(self.runners) + len(self._arrived) + len(self._environment.closings)
        if self._checkpoints is not None:
            count += self._checkpoints.idle_count
        return not self._draining() and count < rooms_max

    def _require_unused_name(self, realm: str, name: str) -> None:
        if (realm, name) in self.runners:
            raise errors.Conflict(f"the room {name} exists already")
        if self._checkpoints is not None and self._checkpoints.knows((realm, name)):
            raise errors.Unavailable(f"a room named {name} is being recovered or finished; try again")

    def _new_runner(self, realm: str, name: str) -> RoomRunner:
        self._require_unused_name(realm, name)
        if not self.has_capacity():
            raise errors.Unavailable("the node is draining or has reached its room limit (rooms.rooms_max)")
        return self.build_runner(realm, name)

    def build_runner(self, realm: str, name: str) -> RoomRunner:
        """Return a runner that has not started. Raises ``RelayError``."""
        room_type = self._room_types.of(name)
        runner_class = CheckpointedRunner if room_type.checkpoint_s else RoomRunner
        return runner_class(self._environment, room_type, realm, name, lambda: self.runners.pop((realm, name), None))

    def run(self, runner: RoomRunner) -> None:
        """Start a room on this node."""
        if self._checkpoints is not None and isinstance(runner, CheckpointedRunner):
            self._checkpoints.keep(runner)
        self._migrated.pop((runner.realm, runner.name), None)
        self.runners[runner.realm, runner.name] = runner
        runner.start()

    async def _create(self, realm: str, request: JoinRequest) -> object:
        match = request.match
        creator = match.user or match.session  # It is empty for a back end, which only rooms_max limits.
        rooms_max = self._environment.hub.config.rooms.rooms_per_creator_max
        created = sum(other.creator == creator and other.realm == realm for other in self.runners.values())
        if creator and created >= rooms_max:
            raise errors.LimitExceeded(
                f"a user may create at most {rooms_max} rooms per node (rooms.rooms_per_creator_max)"
            )

        runner = self._new_runner(realm, request.room)
        criteria = match.wish
        runner.creator = creator
        runner.room.properties = dict(criteria.properties)
        runner.code = self._environment.random_id(9) if criteria.private else ""
        try:
            runner.check_verdict("created", runner.call("created"))
        except errors.RelayError:
            runner.release_room()
            raise
        self.run(runner)

        if not match.session:
            runner.waits_until = runner.started_at + match.wait_s
            return RoomAccess(runner.name, runner.code)

        runner.is_provisional = True
        runner.creating_join_id = match.join_id
        return await self._join(runner, msgspec.structs.replace(request, match=match.with_code(runner.code), new=False))

    async def _join(self, runner: RoomRunner, request: JoinRequest) -> object:
        """Handle a join, and return a ``JoinResponse``. A new room is closed again if nobody manages to join it."""
        match = request.match
        if match.wish.key:
            return runner.reclaim_seat(match)
        if request.regains:
            return regain_seat(runner, match)

        if match.is_retry and runner.has_join(match.session, match.join_id):
            if match.session in runner.occupants:
                return runner.confirm_seat(match.session)
            if request.may_reserve:
                return RoomAccess(runner.name, runner.code)

        try:
            if request.may_reserve and (runner.room_type.has_async_admit or runner.room_type.checkpoint_s):
                runner.check_entry(match)
                runner.reserve_seat(match)
                return RoomAccess(runner.name, runner.code)
            return await self._admit_and_enter(runner, request)
        except errors.RelayError:
            if runner.is_provisional and not runner.remaining_wait_s() and self._is_running(runner):
                runner.end("abandoned")
            raise

    async def _admit_and_enter(self, runner: RoomRunner, request: JoinRequest) -> object:
        match = request.match
        runner.reservations.discard(match.session)
        runner.check_entry(match)
        member = Member(self._environment.random_id(6), match.user, match.wish.spectator, match.wish.info)
        admission = runner.call("admit", member)
        if not isinstance(admission, Invocation):
            runner.check_verdict("admit", admission)
            return runner.enter(member, match)

        with self._delay_retries(match.join_id):
            seat = await self._enter_when_admitted(runner, match, member, admission)
        if seat is None:
            return await self.answer(runner.realm, request)
        return seat

    async def _enter_when_admitted(
        self, runner: RoomRunner, match: messages.MatchRequest, member: Member, admission: Invocation
    ) -> Seat | None:
        """Wait for ``admit`` and return the seat, or None if the room has migrated meanwhile."""
        runner.reserve_seat(match)
        try:
            await runner.wait_for_admission(admission)
            await self._wait_for_migration((runner.realm, runner.name))
        finally:
            runner.reservations.discard(match.session)

        # In the meantime, the room may have migrated, closed or been locked.
        if runner.closing:
            raise errors.NotFound(f"the room {runner.name} has closed")
        if not self._is_running(runner):
            return None
        runner.check_entry(match)
        return runner.enter(member, match)

    @contextmanager
    def _delay_retries(self, join_id: str) -> Iterator[None]:
        self._admitting.setdefault(join_id, [])
        try:
            yield
        finally:
            for retry in self._admitting.pop(join_id, ()):
                retry.callback(None)

    async def _wait_for_earlier_attempt(self, join_id: str) -> None:
        while join_id in self._admitting:
            finished: Deferred[None] = Deferred()
            self._admitting[join_id].append(finished)
            await finished

    def _is_running(self, runner: RoomRunner) -> bool:
        key = runner.realm, runner.name
        return self.runners.get(key) is runner and key not in self._leaving

    def _expire_later(self, table: dict[Key, Any], key: Key) -> None:
        hub = self._environment.hub
        value = table[key]

        def expire() -> None:
            if table.get(key) is value:
                del table[key]

        hub.wheel.call_later(MIGRATED_TTL_FACTOR * hub.config.rooms.nodes_timeout_s, expire)


def _listing_of(runner: RoomRunner) -> RoomListing:
    room = runner.room
    return RoomListing(
        runner.name, len(room.players), runner.settings.seats, len(room.watchers), room.locked, dict(room.properties)
    )


def _matches(runner: RoomRunner, find: FindRequest) -> bool:
    room = runner.room
    criteria = find.wish
    if runner.room_type.pattern != criteria.room or runner.code or runner.closing or runner.has_session(find.session):
        return False
    if runner.is_paused:
        return False
    if any(
        name not in room.properties or room.properties[name] != value for name, value in criteria.properties.items()
    ):
        return False
    return not find.session or runner.has_free_seat(criteria.spectator)
