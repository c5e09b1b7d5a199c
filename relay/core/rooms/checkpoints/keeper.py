"""Keeps one process's checkpointed rooms: sends its heartbeats, recovers orphans, and fences the requests to rooms."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from relay import errors
from relay.core.rooms.checkpoints.lookups import RoomLookups, paused_error
from relay.core.rooms.checkpoints.ownership import WRITE_S, Ownership
from relay.core.rooms.checkpoints.requests import (
    HEARTBEAT_S,
    HOST_ID_BYTES,
    Action,
    Claim,
    Claimed,
    Heartbeat,
    RoomKey,
    SendRequest,
    Stamp,
    Survey,
    Write,
)
from relay.core.rooms.checkpoints.runner import CheckpointedRunner
from relay.core.rooms.checkpoints.store_client import StoreClient, lease_time
from relay.core.rooms.messages import JoinRequest, RoomAccess
from relay.core.rooms.room_types import RoomTypes
from relay.core.rooms.runner import RoomEnvironment
from relay.util.coroutines import start_coroutine
from relay.wire.rooms import Seat

if TYPE_CHECKING:
    from relay.core.rooms.host import RoomHost

log = Logger(namespace="relay.rooms")

CLAIMS_MAX: Final = 32
RESTORE_AGAIN_S: Final = 30.0
"""How long a host leaves a room that it could not restore to the others, which may run another release."""
UNRESTORABLE_S_MAX: Final = 3600.0
"""For how long a host reports a checkpoint that it cannot restore, before it deletes it."""
STOP_RETRIES_S: Final = 3.0
"""For how long a stopping node retries what has failed."""


class _FailedRestore(NamedTuple):
    """A checkpoint that this host could not restore. ``saved_at`` tells it from later ones of the same room."""

    saved_at: float
    reported_s: float
    retry_at: float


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
        self._ownerships: dict[RoomKey, Ownership] = {}
        self._dismissed: set[Ownership] = set()
        self._orphans: list[RoomKey] = []
        self._claiming: set[RoomKey] = set()
        self._failed_restores: dict[RoomKey, _FailedRestore] = {}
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
        for ownership in self._ownerships.values():
            self._release_for_stop(ownership)

    def _release_for_stop(self, ownership: Ownership) -> None:
        ownership.gives_up_at = self._clock.seconds() + STOP_RETRIES_S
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
        return room in self._ownerships or room in self._claiming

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

        # A host can own a room without knowing it, if the outcome of a write was unknown.
        self._recover_orphans(survey.orphans | (survey.owned - stored.keys()))

    # --- recovery -----------------------------------------------------------------------------------------------------

    def _recover_orphans(self, orphans: set[RoomKey]) -> None:
        now = self._clock.seconds()
        # A failure is remembered beyond its retry, because the room is no orphan while another host tries it.
        self._failed_restores = {
            room: failed for room, failed in self._failed_restores.items() if now < failed.retry_at + UNRESTORABLE_S_MAX
        }
        postponed = {room for room, failed in self._failed_restores.items() if now < failed.retry_at}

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
            self._claiming.add(room)
            try:
                await self._recover(room)
            except errors.RelayError:
                return  # The store has failed, and the next survey lists the room again.
            finally:
                self._claiming.discard(room)

    async def _recover(self, room: RoomKey) -> None:
        sent_at = lease_time(self._clock)
        claimed: Claimed | None = await self._store.request(Claim(room, self._store.host, next(self._store.serials)))
        if claimed is None:
            return
        if self._is_stopping:
            await self._give_back(room, claimed, "release")
            return
        try:
            runner = self._restore(room, claimed)
        except errors.RelayError as error:
            await self._set_aside(room, claimed, str(error))
            return

        runner.standing.saved_until = lease_time(self._clock) + runner.room_type.checkpoint_s + WRITE_S
        self._own(runner, claimed.stamp).confirm(sent_at)
        self._host().run(runner)
        for occupant in list(runner.occupants.values()):
            has_session = runner.send_heartbeat(occupant)
            if not has_session and runner.room_type.rejoin_by_user:  # A user can only regain a seat that is away.
                runner.set_connected(occupant, connected=False)
        if claimed.stamp.rollbacks > claimed.checkpoint.rollbacks:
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

    async def _set_aside(self, room: RoomKey, claimed: Claimed, reason: str) -> None:
        """Leave a room that cannot be restored to another host or release, or delete it if that has taken too long."""
        # Attempts are counted instead of the checkpoint's age, because nobody sees the problem during an outage.
        saved_at = claimed.checkpoint.saved_at
        earlier = self._failed_restores.get(room)
        reported_s = 0.0
        if earlier is not None and earlier.saved_at == saved_at:
            reported_s = earlier.reported_s + RESTORE_AGAIN_S
        now = self._clock.seconds()
        self._failed_restores[room] = _FailedRestore(saved_at, reported_s, now + RESTORE_AGAIN_S)

        count = sum(now < failed.retry_at + RESTORE_AGAIN_S for failed in self._failed_restores.values())
        self._environment.problems.report(
            "a checkpoint waits for a release that can restore it", f"{room[1]} ({count} in all): {reason}"
        )
        if reported_s < UNRESTORABLE_S_MAX:
            await self._give_back(room, claimed, "release")
        else:
            log.warn("deleting the room {room}, which cannot be restored: {reason}", room=room[1], reason=reason)
            await self._give_back(room, claimed, "delete")

    async def _give_back(self, room: RoomKey, claimed: Claimed, action: Action) -> None:
        claim = claimed.stamp
        stamp = Stamp(claim.host, next(self._store.serials), claim.rollbacks, claim.is_finished)
        await self._store.request(Write(room, action, stamp, claim.serial))


def _run_in_background(work: Coroutine[Any, Any, None]) -> None:
    start_coroutine(work).addErrback(lambda failure: log.failure("keeping the rooms' checkpoints failed", failure))
