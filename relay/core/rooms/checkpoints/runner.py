"""The runner of a checkpointed room. It pauses the room, and keeps its end from the members until that is stored."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Final

import attrs
import msgspec
from twisted.internet.interfaces import IDelayedCall

from relay import errors
from relay.core.rooms import messages, migration
from relay.core.rooms.checkpoints.crashes import STABLE_S, count_recent_crashes
from relay.core.rooms.checkpoints.requests import FORMAT, OWNED_S, RESUMABLE_S, Checkpoint, Claimed
from relay.core.rooms.checkpoints.store_client import lease_time
from relay.core.rooms.hang_watch import Callback
from relay.core.rooms.messages import UNSEATED, MatchRequest, PrepareMigration
from relay.core.rooms.returning_users import list_returnable_users
from relay.core.rooms.room_types import RoomType
from relay.core.rooms.runner import RoomEnvironment, RoomRunner
from relay.core.rooms.snapshots import MemberState
from relay.rooms import Member
from relay.wire import kinds, rooms
from relay.wire.message import Message
from relay.wire.rooms import Seat

RETURN_S_MIN: Final = 30.0
"""How long the members have to return after a pause, however short the room's ``hold_s`` is."""
INFO_BYTES_MAX: Final = 32_768
"""The size of all members' ``info``. Clients choose it, and could otherwise make a room too large to be saved."""
PAUSED_EVENTS_MAX: Final = 10_000
"""The number of events that wait while a room is paused. Only the application's own tasks can send any meanwhile."""


def _do_nothing() -> None:
    pass


@attrs.define
class Standing:
    """What a room's ``Ownership`` shares with its runner.

    Attributes:
        owned_until: The ``lease_time`` at which another host might claim the room.
        saved_until: The ``lease_time`` at which its checkpoint is overdue.
        is_leaving: Whether it is being released, or has been lost. This is never undone.
        drain_s: How long the node may wait for other matches, once it is stopping.
        unaware: The IDs of the members that have confirmed no state since the latest rollback.
        recent_crashes: The crashes in a row that preceded ``resumed_at``, which is a time of the reactor.
        hung_at: When a callback last failed after blocking the process.
        due_at: The reactor's time for the next write or retry.
        timer: Wakes the ownership then.
    """

    owned_until: float = -math.inf
    saved_until: float = -math.inf
    is_leaving: bool = False
    drain_s: float = 0.0
    rollbacks: int = 0
    unaware: set[str] = attrs.Factory(set)
    recent_crashes: int = 0
    resumed_at: float = -math.inf
    hung_at: float = -math.inf
    due_at: float = -math.inf
    timer: IDelayedCall | None = None

    def count_crashes(self, now: float) -> int:
        """Return the number of crashes in a row, for a checkpoint."""
        count = self.recent_crashes if now - self.resumed_at < STABLE_S else 0
        # A supervisor's signal to stop interrupts a callback that hangs, and the room is then released in order.
        if self.is_leaving and now - self.hung_at < STABLE_S:
            count += 1
        return count

    def save_soon(self) -> None:
        """Begin the next checkpoint as soon as the running one has been written."""
        self.due_at = -math.inf
        if self.timer is not None and self.timer.active():
            self.timer.reset(0)


class CheckpointedRunner(RoomRunner):
    """Runs a room for as long as its ``standing`` allows. The room's ``Ownership`` calls ``closed``."""

    def __init__(
        self, environment: RoomEnvironment, kind: RoomType, realm: str, name: str, ended: Callable[[], object]
    ) -> None:
        self.standing = Standing()
        self._held_events: list[tuple[str, Message]] = []
        self._running_callbacks = 0
        self._is_last_attempt = False
        super().__init__(environment, kind, realm, name, ended)

    @property
    def is_owned(self) -> bool:
        """Whether no other host can have claimed the room."""
        return lease_time(self.environment.hub.clock) < self.standing.owned_until

    @property
    def is_paused(self) -> bool:
        standing = self.standing
        if self.closing or standing.is_leaving:
            return True
        return lease_time(self.environment.hub.clock) >= min(standing.owned_until, standing.saved_until)

    @property
    def wire_tick(self) -> int:
        """Clients discard ticks that they have passed, so each rollback begins a new range of them."""
        return self.standing.rollbacks * rooms.ROLLBACK_TICKS + self.tick

    # --- saving and restoring -----------------------------------------------------------------------------------------

    def create_checkpoint(self) -> Checkpoint:
        """Serialize the room. Raises ``RelayError`` if it is too large, would lose a secret, or its code fails."""
        return Checkpoint(
            format=FORMAT,
            saved_at=self.environment.hub.unix_time(),
            sessions=list(self.occupants),
            room=msgspec.msgpack.encode(migration.serialize_room(self, is_checkpoint=True)),
            creator=self.creator,
            rollbacks=self.standing.rollbacks,
            unaware=set(self.standing.unaware),
            interruption=self.interruption if self.closing else None,
            users=list_returnable_users(self),
            recent_crashes=self.standing.count_crashes(self.environment.hub.clock.seconds()),
            drain_s=self.standing.drain_s,
        )

    def restore(self, claimed: Claimed) -> None:
        """Load a checkpoint into this new runner. Raises ``RelayError``."""
        checkpoint = claimed.checkpoint
        if checkpoint.format > FORMAT:
            raise errors.Unsupported("a later version of relay has saved it; upgrade this node")
        try:
            transfer = msgspec.msgpack.decode(checkpoint.room, type=PrepareMigration)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:  # It is damaged, or has an invalid property.
            raise errors.BadBody(str(error)) from None
        migration.restore_room(self, transfer)
        self.creator = checkpoint.creator
        age_s = max(0.0, self.environment.hub.unix_time() - checkpoint.saved_at)
        self.started_at -= age_s  # The clients' estimates of the room's clock have run on.
        self._await_members()

        self.standing.recent_crashes = count_recent_crashes(claimed)
        self.standing.resumed_at = self.environment.hub.clock.seconds()
        self._is_last_attempt = checkpoint.is_last_attempt
        has_final_state = checkpoint.interruption is not None  # No later crash has undone any play.
        self.standing.rollbacks = checkpoint.rollbacks if has_final_state else claimed.stamp.rollbacks
        self.standing.unaware = checkpoint.unaware
        if self.standing.rollbacks > checkpoint.rollbacks:
            self.standing.unaware = {occupant.member.id for occupant in self.occupants.values()}

        if checkpoint.interruption is not None:
            self.close(checkpoint.interruption)
        elif claimed.stamp.is_finished:
            self.close("unsaved")
        elif age_s > RESUMABLE_S + checkpoint.drain_s:
            self.close("expired")

    # --- playing ------------------------------------------------------------------------------------------------------

    def step(self) -> None:
        if not self.is_paused:
            super().step()
            return
        self.stop()
        self.start()
        if self.tick:  # A new room only waits for its first checkpoint.
            self._await_members()

    def call(self, method: str, *argument: object, function: Callable[..., Any] | None = None) -> Any:
        clock = self.environment.hub.clock
        began_at = clock.seconds()
        watch = self.environment.hang_watch
        outer_callback = watch.running
        watch.running = outer_callback or Callback(self.name, method)
        self._running_callbacks += 1
        try:
            return super().call(method, *argument, function=function)
        except errors.InternalError:
            blocked_s = clock.seconds() - began_at
            if blocked_s >= OWNED_S:
                self.standing.hung_at = clock.seconds()
                self.standing.resumed_at += blocked_s  # Time in which it hangs does not show that it is stable.
            raise
        finally:
            watch.running = outer_callback
            self._running_callbacks -= 1
            self.send_events_if_playing()

    def send_heartbeat(self, occupant: MemberState) -> bool:
        """Stay silent while paused, or gateways would send moves here although the room may run elsewhere."""
        if self.is_paused:
            return True
        self._announce_rollback(occupant)  # This comes first, because the heartbeat lets the member move again.
        return super().send_heartbeat(occupant)

    def enter(self, member: Member, match: MatchRequest) -> Seat:
        if member.info is not None:
            infos = [member.info, *(occupant.member.info for occupant in self.occupants.values())]
            if len(self.call("save", infos, function=msgspec.msgpack.encode)) > INFO_BYTES_MAX:
                raise errors.LimitExceeded(f"the info of a room's members may have {INFO_BYTES_MAX} bytes; send less")
        return super().enter(member, match)

    def remove(self, occupant: MemberState, reason: str) -> None:
        self.standing.unaware.discard(occupant.member.id)
        super().remove(occupant, reason)
        self.standing.save_soon()

    def undo_return(self, occupant: MemberState) -> None:
        """Take a seat from the session whose return could not be saved, and hold it for the member's next attempt.

        A client gives its seat up if it gets a state after a failed join, or if its gateway reports the room as lost.
        """
        session = occupant.session
        del self.occupants[session]
        occupant.session = f"nobody-{occupant.member.id}"
        self.occupants[occupant.session] = occupant
        self._held_events = [(receiver, event) for receiver, event in self._held_events if receiver != session]
        self.environment.nodes.to_session(self.realm, self.name, session, Message(kinds.PUSH, UNSEATED))

        self._await_members()
        if not self.is_paused:  # Otherwise, the first heartbeat after the pause finds that the member is away.
            self.set_connected(occupant, connected=False)

    def _await_members(self) -> None:
        self.holds_seats_until = self.environment.hub.clock.seconds() + max(self.settings.hold_s, RETURN_S_MIN)

    def unconfirmed_rollbacks(self, occupant: MemberState) -> int:
        is_unaware = occupant.member.id in self.standing.unaware and not occupant.base
        return self.standing.rollbacks if is_unaware else 0

    def _announce_rollback(self, occupant: MemberState) -> None:
        """Repeat the event until the member confirms a state, because a failing link may lose it."""
        standing = self.standing
        member_id = occupant.member.id
        if occupant.base:
            standing.unaware.discard(member_id)
        if member_id in standing.unaware:
            event = self._encode_event(occupant, messages.ROLLBACK, messages.ROLLBACK_EVENT, standing.rollbacks)
            self.environment.nodes.to_session(self.realm, self.name, occupant.session, event)

    # --- events -------------------------------------------------------------------------------------------------------

    def _send_event(self, occupant: MemberState, event_name: str, name: str, value: object = None) -> None:
        """Hold the event until the running code returns, because that may announce a winner and then close the room."""
        event = self._encode_event(occupant, event_name, name, value)
        if not self._running_callbacks:
            if event_name == rooms.EVENT and len(self._held_events) >= PAUSED_EVENTS_MAX and self.is_paused:
                raise errors.Unavailable(f"{self.name} is paused, and too many events are waiting; try again later")
            if not self._held_events:
                self.environment.hub.clock.callLater(0, self.send_events_if_playing)
        self._held_events.append((occupant.session, event))

    def send_events_if_playing(self) -> None:
        """Send the held events, unless the room is paused or its code is running."""
        if self._held_events and not self._running_callbacks and not self.is_paused:
            self.send_events()

    def send_events(self) -> None:
        """Send the held events."""
        events = self._held_events
        self._held_events = []
        for session, event in events:
            self.environment.nodes.to_session(self.realm, self.name, session, event)

    # --- ending -------------------------------------------------------------------------------------------------------

    def close(self, interruption: str = "") -> None:
        super().close(interruption)
        self.standing.save_soon()

    def end(self, interruption: str = "") -> None:
        """Close the room once its end has been stored."""
        self.close(interruption)

    def _send_snapshots(self, now: float) -> None:
        if not self.closing and self.is_owned:
            self._show_state(now)

    def _send_first_snapshot(self, occupant: MemberState) -> None:
        if not self.closing:  # If the join has ended the match, the member's first state is the final one.
            super()._send_first_snapshot(occupant)

    def _show_state(self, now: float) -> None:
        if self.standing.unaware:
            for occupant in list(self.occupants.values()):
                self._announce_rollback(occupant)
        super()._send_snapshots(now)

    def send_final_state(self) -> None:
        """Send the last events and the final snapshot."""
        self.send_events()
        if self._is_last_attempt:
            return  # The room's ``view`` may be what hangs.
        self.tick += 1
        self.notify("view", self.environment.hub.clock.seconds() - self.started_at, function=self._show_state)

    def dismiss_members(self) -> None:
        self.stop()
        super().dismiss_members()
        self.send_events()
        self._ended = _do_nothing

    def abandon(self) -> None:
        """Discard this copy of the room, without telling the application or the members."""
        self.stop()
        self.standing.is_leaving = True
        self._ended()
        self.release_room()
