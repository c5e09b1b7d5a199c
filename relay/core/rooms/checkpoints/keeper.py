"""Keeps one process's checkpointed rooms: sends its heartbeats, recovers orphans, and fences the requests to rooms."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from relay import errors
from relay.core.rooms.checkpoints.crashes import must_hold
from relay.core.rooms.checkpoints.lookups import RoomLookups, paused_error
from relay.core.rooms.checkpoints.ownership import WRITE_S, Ownership
from relay.core.rooms.checkpoints.requests import (
    HEARTBEAT_S,
    HOST_ID_BYTES,
    OWNED_S,
    Claim,
    Claimed,
    Heartbeat,
    RoomKey,
    SendRequest,
    Stamp,
    Survey,
)
from relay.core.rooms.checkpoints.runner import CheckpointedRunner
from relay.core.rooms.checkpoints.set_aside import SetAsideRooms
from relay.core.rooms.checkpoints.store_client import StoreClient, lease_time
from relay.core.rooms.messages import JoinRequest, RoomAccess
from relay.core.rooms.room_types import RoomTypes
from relay.core.rooms.runner import RoomEnvironment
from relay.util.coroutines import start_coroutine
from relay.wire.rooms import Seat

if TYPE_CHECKING:
    from relay.core.rooms.host import RoomHost

log = Logger()

CLAIMS_MAX: Final = 32
STOP_RETRIES_S: Final = 3.0
"""For how long a stopping node retries what has failed."""


class CheckpointKeeper:
    """Connects a ``RoomHost`` to the store of checkpoints.

    Args:
        may_recover: Returns whether the application has started, so that rooms can use its plugins.
    """

    def __init__(
        self,
        environment: RoomEnvironment,
        classes: RoomTypes,
        host: Callable[[], RoomHost],
        send: SendRequest,
        may_recover: Callable[[], bool],
    ) -> None:
        self._environment = environment
        self._room_types = classes
        self._host = host
        self._may_recover = may_recover
        self._clock = environment.hub.clock
        self._store = StoreClient(send, self._clock, environment.random_id(HOST_ID_BYTES)[:HOST_ID_BYTES])
        self.lookups = RoomLookups(environment.hub, classes, self._store)
        self.set_aside = SetAsideRooms(environment, self._store)
        self._started_s = self._clock.seconds()
        self._ownerships: dict[RoomKey, Ownership] = {}
        self._dismissed: set[Ownership] = set()
        self._orphans: list[RoomKey] = []
        self._claiming: set[RoomKey] = set()
        self._unsaved_joins: set[tuple[str, str]] = set()  # the names of rooms, with sessions
        self._is_stopping = False
        self._heartbeats = LoopingCall(self._poll)
        self._heartbeats.clock = self._clock

    @property
    def idle_count(self) -> int:
        """The number of rooms that need capacity although they do not run: those being claimed or finished."""
        return len(self._claiming) + len(self._dismissed)

    def start(self) -> None:
        """Start the heartbeats."""
        self._heartbeats.start(HEARTBEAT_S)

    def release_all(self) -> None:
        """Begin to release every room, because the node is stopping."""
        self._is_stopping = True
        self.lookups.drain_s = float(self._environment.hub.config.rooms.drain_s)
        for ownership in self._ownerships.values():
            self._release_for_stop(ownership)
        held = list(self.set_aside.held)
        for _ in range(min(len(held), CLAIMS_MAX)):
            _run_in_background(self._release_held(held, self.set_aside.release_for_stop))

    def _release_for_stop(self, ownership: Ownership) -> None:
        ownership.gives_up_at = self._clock.seconds() + STOP_RETRIES_S
        ownership.runner.standing.drain_s = self.lookups.drain_s
        ownership.release()

    def has_rooms(self) -> bool:
        """Return whether any room has yet to be released or finished."""
        return bool(self._ownerships or self._claiming)

    def stop(self) -> None:
        """Leave the remaining rooms as a crash would."""
        self._is_stopping = True
        if self._heartbeats.running:
            self._heartbeats.stop()
        for ownership in list(self._ownerships.values()):
            ownership.abandon()
        self._store.close()

    # --- for the host -------------------------------------------------------------------------------------------------

    def knows(self, room: RoomKey) -> bool:
        """Return whether this host owns a room of that name, or is claiming it."""
        return room in self._ownerships or room in self._claiming or room in self.set_aside.held

    def keep(self, runner: CheckpointedRunner) -> None:
        """Begin to save a new room, or go on with the runner that a recovery or reload has created."""
        ownership = self._ownerships.get((runner.realm, runner.name))
        if ownership is None:
            self._own(runner, claim=None)
        else:
            runner.standing = ownership.runner.standing
            ownership.runner = runner

    def release(self, room: RoomKey) -> None:
        """Leave a room to another host."""
        self._ownerships[room].release()

    async def fence(self, room: RoomKey, request: object, answer: Callable[[], Awaitable[object]]) -> object:
        """Handle a request with ``answer`` unless the room is paused. Confirm a seat or an end once it is stored."""
        runners = self._host().runners
        is_creation = isinstance(request, JoinRequest) and request.new
        if room not in runners and not is_creation:
            await self.lookups.require_gone(*room)
        if room in runners and runners[room].is_paused:
            raise paused_error(room[1])
        if isinstance(request, JoinRequest) and request.match.wish.key and room in runners:
            if (request.room, request.match.session) in self._unsaved_joins:
                raise paused_error(room[1])  # The client would take ``Conflict`` to confirm its earlier attempt.
            if request.may_reserve:
                return RoomAccess(room[1], "")  # The matchmaker asks again, so other joins do not wait for the store.

        earlier_members = set()
        if isinstance(request, JoinRequest) and room in runners:
            earlier_members = {occupant.member.id for occupant in runners[room].occupants.values()}
        response = await answer()
        ownership = self._ownerships.get(room)
        if ownership is None or room not in runners:
            return response
        if isinstance(request, JoinRequest):
            if is_creation or isinstance(response, Seat):
                await self._store_join(ownership, request, earlier_members)
            return response

        # The process may have been suspended within the room's code.
        is_valid = await ownership.save() if ownership.runner.closing else ownership.runner.is_owned
        if not is_valid:
            raise errors.Unavailable(f"{room[1]} was paused while it handled the request", outcome="unknown")
        return response

    async def _store_join(self, ownership: Ownership, request: JoinRequest, earlier_members: set[str]) -> None:
        join = request.room, request.match.session
        self._unsaved_joins.add(join)
        try:
            is_saved = await ownership.save()
        finally:
            self._unsaved_joins.discard(join)
        runner = ownership.runner
        occupant = runner.occupants.get(request.match.session)
        if is_saved:
            if occupant is not None:
                runner.send_heartbeat(occupant)
            return

        if request.new:
            ownership.abandon()
        elif occupant is not None and occupant.member.id not in earlier_members:
            if not runner.closing and not runner.standing.is_leaving:
                runner.remove(occupant, "kicked")
        elif occupant is not None:
            runner.undo_return(occupant)
        raise errors.Unavailable(f"{runner.name} cannot be saved now; try again, or see the node's problems")

    def _own(self, runner: CheckpointedRunner, claim: Stamp | None) -> Ownership:
        room = runner.realm, runner.name
        ownership = self._ownerships[room] = Ownership(runner, self._store, claim, partial(self._note_dismissal, room))
        _run_in_background(self._keep_until_ended(room, ownership))
        if self._is_stopping:  # A migration that was prepared before the stop can be committed during it.
            self._release_for_stop(ownership)
        return ownership

    def _note_dismissal(self, room: RoomKey) -> None:
        self._dismissed.add(self._ownerships[room])

    async def _keep_until_ended(self, room: RoomKey, ownership: Ownership) -> None:
        try:
            await ownership.keep()
        finally:
            del self._ownerships[room]
            self._dismissed.discard(ownership)

    # --- heartbeats ---------------------------------------------------------------------------------------------------

    def _poll(self) -> None:
        # Heartbeats overlap, so that one which is lost in a failover does not cost the host its rooms.
        _run_in_background(self._send_heartbeat())
        _run_in_background(self.lookups.refresh())

    async def _send_heartbeat(self) -> None:
        # The survey says nothing about a room that is created or claimed while the heartbeat is under way.
        stored = {room: ownership for room, ownership in self._ownerships.items() if ownership.is_stored}
        held = dict(self.set_aside.held)
        sent_at = lease_time(self._clock)
        try:
            survey: Survey = await self._store.request(Heartbeat(self._store.host))
        except errors.RelayError as error:
            if self.lookups.is_store_reachable and stored and not self._is_stopping:
                log.warn("checkpointed rooms pause until the keys are available: {error}", error=str(error))
            self.lookups.is_store_reachable = False
            return
        self.lookups.is_store_reachable = True

        for room, ownership in stored.items():
            if room in survey.owned:
                ownership.confirm(sent_at)
            elif ownership.runner.closing or not ownership.runner.standing.is_leaving:  # A release ends by itself.
                ownership.abandon()

        self.set_aside.apply_survey(survey, held)

        # A host can own a room without knowing it, if the outcome of a write was unknown.
        self._recover_orphans(survey.orphans | (survey.owned - stored.keys() - held.keys()))
        expire = partial(self.set_aside.release_to_close, interruption="expired")
        await self._release_held(self.set_aside.list_expired(), expire)
        await self.set_aside.withdraw_problems_of_deleted_rooms()

    # --- recovery -----------------------------------------------------------------------------------------------------

    def _recover_orphans(self, orphans: set[RoomKey]) -> None:
        postponed = self.set_aside.list_postponed()

        # Each host takes them in another order, so that few claims collide.
        self._orphans = sorted(orphans - postponed, key=lambda room: hash((self._store.host, room)))
        for _ in range(min(len(self._orphans), CLAIMS_MAX - len(self._claiming))):
            _run_in_background(self._recover_in_turn())

    async def _recover_in_turn(self) -> None:
        host = self._host()
        while self._orphans and not self._is_stopping and host.has_capacity() and self._may_recover():
            room = self._orphans.pop()
            if self.knows(room) or room in host.runners:
                continue
            try:
                with self._claiming_room(room):
                    await self._recover(room)
            except errors.RelayError:
                return  # The store has failed, and the next survey lists the room again.

    @contextmanager
    def _claiming_room(self, room: RoomKey) -> Iterator[None]:
        """Keep this host from claiming a room a second time, which would count as a crash."""
        if room in self._claiming or room in self._ownerships:
            raise paused_error(room[1])
        self._claiming.add(room)
        try:
            yield
        finally:
            self._claiming.remove(room)

    async def _claim(self, room: RoomKey) -> Claimed | None:
        claimed: Claimed | None = await self._store.request(Claim(room, self._store.host, next(self._store.serials)))
        return claimed

    async def _recover(self, room: RoomKey) -> None:
        sent_at = lease_time(self._clock)
        claimed = await self._claim(room)
        if claimed is None:
            return
        if self._is_stopping:
            await self._store.give_back(room, claimed, "release")
            return
        uptime_s = self._clock.seconds() - self._started_s
        if must_hold(claimed, started_at=self._environment.hub.unix_time() - uptime_s):
            await self.set_aside.hold(room, claimed)
            return

        began_at = self._clock.seconds()
        try:
            runner = self._restore(room, claimed)
        except errors.RelayError as error:
            # A stop interrupts a restoration that hangs. Without a release, the next claim counts that as a crash.
            if self._clock.seconds() - began_at < OWNED_S:
                await self.set_aside.postpone(room, claimed, str(error))
            return

        self.set_aside.forget_failure(room)
        runner.standing.saved_until = lease_time(self._clock) + runner.room_type.checkpoint_s + WRITE_S
        self._own(runner, claimed.stamp).confirm(sent_at)
        self._host().run(runner)
        for occupant in list(runner.occupants.values()):
            has_session = runner.send_heartbeat(occupant)
            if not has_session and runner.room_type.rejoin_by_user:  # A user can only regain a seat that is away.
                runner.set_connected(occupant, connected=False)
        if runner.standing.rollbacks > claimed.checkpoint.rollbacks:
            log.info("the room {room} has been recovered from its last checkpoint", room=runner.name)

    def _restore(self, room: RoomKey, claimed: Claimed) -> CheckpointedRunner:
        realm, name = room
        if not self._room_types.is_checkpointed(name):
            raise errors.Unsupported("no class with @checkpointed in rooms.classes has its pattern")
        runner = self._host().build_runner(realm, name)
        assert isinstance(runner, CheckpointedRunner)
        try:
            runner.restore(claimed)
        except errors.RelayError:
            runner.release_room()
            raise
        return runner

    # --- rooms that are set aside -------------------------------------------------------------------------------------

    async def resume(self, room: RoomKey) -> None:
        """Let a held room go on. Raises ``RelayError``."""
        with self._claiming_room(room):
            await self.set_aside.release_to_resume(room)
            await self._recover_at_once(room)

    async def close_set_aside(self, room: RoomKey) -> None:
        """End a held or unrestorable room for an operator. Raises ``RelayError``."""
        with self._claiming_room(room):
            if room in self.set_aside.held:
                await self.set_aside.release_to_close(room, "operator")
                await self._recover_at_once(room)
                return

            claimed = await self._claim(room)
            if claimed is None:  # Another host is trying it.
                raise paused_error(room[1])
            if not self.set_aside.has_failed_to_restore(room, claimed):
                self.set_aside.forget_failure(room)
                await self._store.give_back(room, claimed, "release")
                raise paused_error(room[1])
            await self.set_aside.delete(room, claimed, "which an operator has closed, and which cannot be restored")
            self._environment.problems.withdraw(room)

    async def _recover_at_once(self, room: RoomKey) -> None:
        if self._host().has_capacity():
            with suppress(errors.RelayError):  # The operator's change is stored, and the next survey lists the room.
                await self._recover(room)

    async def _release_held(self, rooms: list[RoomKey], release: Callable[[RoomKey], Awaitable[None]]) -> None:
        for room in rooms:
            if room not in self.set_aside.held:
                continue
            try:
                with self._claiming_room(room):
                    await release(room)
            except errors.RelayError as error:
                log.warn("the room {room} remains set aside: {error}", room=room[1], error=str(error))
                return


def _run_in_background(work: Coroutine[Any, Any, None]) -> None:
    start_coroutine(work).addErrback(lambda failure: log.failure("keeping the rooms' checkpoints failed", failure))
