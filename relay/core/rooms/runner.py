"""Runs one game room: its tick loop, its members and the calls into the application's ``Room``.

The runner calls ``Room.step`` at a fixed rate. If it falls behind, it skips the steps that it missed, and the ``now``
argument tells the room how much time has passed. An exception in the application's code is logged, and fails only that
call.
"""

from __future__ import annotations

import hmac
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import attrs
import msgspec
from twisted.internet.interfaces import IDelayedCall

from relay import errors
from relay.core.rooms import messages
from relay.core.rooms.room_types import RoomType
from relay.core.rooms.snapshots import MemberState, SnapshotEncoder, plain
from relay.core.rooms.transport import RoomTransport
from relay.rooms import Grid, Member, Room
from relay.util.call_timing import CallTimer
from relay.util.coroutines import APPLICATION_EXCEPTIONS
from relay.wire import kinds, rooms
from relay.wire.message import Message
from relay.wire.rooms import RoomEvent, Seat

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.interfaces import INode

AGAIN_S: Final = 0.01
"""The delay before a snapshot is sent a second time.

A room can send each snapshot of its state twice, in case an unreliable transport loses one copy. The delay is long
enough for the second copy to travel in a separate datagram, but much shorter than the time between snapshots.
"""
BAD_INPUT: Final = "$bad_input"
"""The event that tells a client why its input was rejected."""


@attrs.frozen
class RoomEnvironment:
    """The dependencies that all of a node's rooms share. ``word(size)`` returns ``size`` random bytes as text."""

    hub: Hub
    node: INode
    nodes: RoomTransport
    operations: CallTimer
    word: Callable[[int], str]


class RoomRunner:
    """Runs one instance of an application's ``Room``.

    Args:
        ended: Called when the room has closed.

    Attributes:
        code: The access code of a private room, or "".
        occupants: The members, by session ID.
        stays: The reason why the last migration failed.
        creator: The user who created the room on this node, or the session ID if the creator had no user.
    """

    def __init__(
        self, environment: RoomEnvironment, kind: RoomType, realm: str, name: str, ended: Callable[[], object]
    ) -> None:
        """Create the application's room object. Raises ``RelayError`` if its constructor fails."""
        self.environment = environment
        self.kind = kind
        self.realm = realm
        self.name = name
        self.code = ""
        self.tick = 0
        self.began = environment.hub.clock.seconds()
        self.occupants: dict[str, MemberState] = {}
        self.grids: dict[tuple[int, float], Grid] = {}
        self.closing = False
        self.stays = self.creator = ""
        self._ended = ended
        self._next: IDelayedCall | None = None
        self._due = 0
        self._last_occupied = self.began
        room: Room = self.call("__init__", function=kind.made)
        self.room = room
        room.name, room.realm, room.node, room.runner = name, realm, environment.node, self
        room.properties, room.players, room.watchers = {}, {}, {}
        room.state = vars(room).get("state", {})

    def call(self, method: str, *given: object, function: Callable[..., Any] | None = None) -> Any:
        """Call a method of the room, and measure how long it takes.

        If ``function`` is given, it is called instead and reported under the method's name.

        If the room's ``created``, ``admit`` or ``asked`` method raises a ``RelayError``, the error propagates. Any
        other exception is logged and raised as ``InternalError``.
        """
        operations, label = self.environment.operations, f"{self.kind.made.__name__}.{method}"
        began = operations.now()
        try:
            return (function or getattr(self.room, method))(*given)
        except APPLICATION_EXCEPTIONS as error:
            if isinstance(error, errors.RelayError) and method in ("created", "admit", "asked"):
                raise
            operations.failed(label, "the room's")
            raise errors.InternalError("the room failed") from None
        finally:
            operations.spent(label, operations.now() - began)

    def tell(self, method: str, *given: object, function: Callable[..., Any] | None = None) -> None:
        """Call a method of the room like ``call``, but ignore its result and only log its failure."""
        try:
            self.call(method, *given, function=function)
        except errors.InternalError:
            return  # already logged

    # --- members ----------------------------------------------------------------------------------------------------

    def enter(self, match: messages.MatchRequest) -> Seat:
        """Add a session to the room, and return its seat. Raises ``RelayError``.

        If the request contains the key of a reserved seat, the session takes over that seat. Otherwise it becomes a new
        member.
        """
        wish, room, made = match.wish, self.room, self.kind.made
        if match.session in self.occupants:
            raise errors.Conflict(f"this session is in {self.name} already")
        if wish.key:
            occupant = self._reclaim_seat(match)
        else:
            if self.code and not _same(self.code, wish.code):
                raise errors.Denied(f"{self.name} is private, and the code is missing or wrong")
            if wish.spectator and len(room.watchers) >= made.spectators:
                raise errors.Full(f"{self.name} has reached its limit of {made.spectators} spectators")
            if not wish.spectator and (room.locked or len(room.players) >= made.seats):
                raise errors.Full(f"{self.name} is {'locked' if room.locked else 'full'}")
            member = Member(self.environment.word(6), match.user, wish.spectator, wish.info)
            self.call("admit", member)
            occupant = self.seat(member, match.session, self.environment.word(16))
            if not member.spectator:
                self.tell("joined", member)
        member = occupant.member
        self.beat(occupant)  # so that the gateway counts the seat now, not at the first snapshot
        rate = min(made.rate, made.spectator_rate) if member.spectator else made.rate
        return Seat(self.name, member.id, occupant.key, self.code, member.spectator, rate, dict(room.properties))

    def seat(self, member: Member, session: str, key: str) -> MemberState:
        """Add ``member`` to the room's and the runner's tables."""
        (self.room.watchers if member.spectator else self.room.players)[member.id] = member
        occupant = self.occupants[session] = MemberState(member, session, key)
        return occupant

    def present(self, occupant: MemberState, there: bool) -> None:
        """Record whether a member is connected. If a player's status changed, call the room's ``away`` or ``back``."""
        member = occupant.member
        if member.away == there:
            member.away, occupant.since = not there, self.environment.hub.clock.seconds()
            if not member.spectator:
                self.tell("back" if there else "away", member)

    def beat(self, occupant: MemberState) -> bool:
        """Send a heartbeat to the node that has a member's session, unless the member has left.

        Return False if no node has the session.
        """
        if self.occupants.get(occupant.session) is not occupant:
            return True
        beat = Message(kinds.PUSH, messages.BEAT_AWAY if occupant.member.away else messages.BEAT)
        return self.environment.nodes.to_session(self.realm, self.name, occupant.session, beat)

    def remove(self, occupant: MemberState, reason: str) -> None:
        """Free a member's seat, and notify its client and the room."""
        member = occupant.member
        del self.occupants[occupant.session]
        (self.room.watchers if member.spectator else self.room.players).pop(member.id, None)
        self._send_event(occupant, rooms.LEFT, reason)
        if not member.spectator and reason != "closed":
            self.tell("left", member, reason)

    def send(self, name: str, value: object, to: Member | None) -> None:
        """Send an event to one member, or to all if ``to`` is None."""
        written = msgspec.Raw(msgspec.json.encode(value))
        for occupant in list(self.occupants.values()):
            if to is None or occupant.member is to:
                self._send_event(occupant, rooms.EVENT, name, written)

    def kick(self, member: Member) -> None:
        """Remove a member with the reason "kicked"."""
        for occupant in [each for each in self.occupants.values() if each.member is member]:
            self.remove(occupant, "kicked")

    def close(self) -> None:
        """Close the room at its next step."""
        self.closing = True

    # --- time -------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Schedule the next step, keeping a fixed rate from the room's creation."""
        clock, rate = self.environment.hub.clock, self.kind.made.rate
        now = clock.seconds() - self.began
        self._due = max(self._due + 1, math.floor(now * rate) + 1)
        self._next = clock.callLater(self._due / rate - now, self.step)

    def stop(self) -> None:
        """Cancel the scheduled step."""
        if self._next is not None and self._next.active():
            self._next.cancel()
            self._due -= 1

    def end(self) -> None:
        """Close the room immediately."""
        self.stop()
        self.closing = True
        self.tell("closed")
        for occupant in list(self.occupants.values()):
            self.remove(occupant, "closed")
        self._ended()

    def step(self) -> None:
        """Run one step and schedule the next. It may be called early to finish a room that is closing."""
        self.stop()
        self.start()
        made, now = self.kind.made, self.environment.hub.clock.seconds()
        for occupant in list(self.occupants.values()):
            if occupant.session not in self.occupants:
                continue  # kicked by an earlier callback in this loop
            if occupant.member.away and now - occupant.since >= made.hold_s:
                self.remove(occupant, "expired")
            elif occupant.seq > occupant.taken:
                self.tell("input", occupant, function=self._input)
        if self.room.players:
            self._last_occupied = now
        elif now - self._last_occupied >= made.empty_s:
            self.closing = True
        self.tick += 1
        if not self.closing:
            self.tell("step", self.tick, now - self.began)
        self.tell("view", function=lambda: self._send_snapshots(now - self.began))
        if self.closing:
            self.end()

    def _input(self, occupant: MemberState) -> None:
        """Validate a player's latest input and pass it to the room. The application's exceptions propagate."""
        occupant.taken = occupant.seq
        try:
            value = msgspec.convert(occupant.value, self.kind.input)
        except msgspec.ValidationError as error:
            self._send_event(occupant, rooms.EVENT, BAD_INPUT, str(error))
        else:
            self.room.input(occupant.member, value)

    def _send_snapshots(self, now: float) -> None:
        """Send each member a snapshot.

        If the room's ``view`` method raises an exception for one member, the other members still get their snapshots.
        The exception is then raised again.
        """
        room, made, hub = self.room, self.kind.made, self.environment.hub
        watching = self.closing or not self.tick % math.ceil(made.rate / made.spectator_rate)
        snapshots = SnapshotEncoder(self.name, self.tick, now, not made.changes)
        common = None if self.kind.views else plain(room.state)
        self.grids.clear()
        again: list[tuple[str, Message]] = []
        failure: Exception | None = None
        for occupant in list(self.occupants.values()):
            member = occupant.member
            if member.away or (member.spectator and not watching) or occupant.session not in self.occupants:
                continue
            try:
                message = snapshots.of(occupant, plain(room.view(member)) if common is None else common)
                if message is not None and occupant.session in self.occupants:
                    if self.closing:
                        message.flags = 0  # the final snapshot must be sent reliably
                    self.environment.nodes.to_session(self.realm, self.name, occupant.session, hub.check_made(message))
                    if made.twice and not member.spectator and _may_lose(hub.sessions.get(occupant.session)):
                        again.append((occupant.session, message))
            except Exception as error:  # noqa: BLE001 - raised below
                failure = error
        self.grids.clear()
        if again and not self.closing:
            hub.clock.callLater(min(AGAIN_S, 0.5 / made.rate), repeat, self, again)
        if failure is not None:
            raise failure

    # --- helpers ----------------------------------------------------------------------------------------------------

    def _reclaim_seat(self, match: messages.MatchRequest) -> MemberState:
        for old in self.occupants.values():
            if _same(old.key, match.wish.key) and old.member.user == match.user:
                del self.occupants[old.session]
                self._send_event(old, rooms.LEFT, "replaced")
                occupant = self.seat(old.member, match.session, old.key)
                self.present(occupant, True)
                return occupant
        raise errors.Gone(f"{self.name} holds no seat with this key for this user")

    def _send_event(self, occupant: MemberState, what: str, name: str, value: object = None) -> None:
        body = msgspec.json.encode(RoomEvent(self.name, occupant.member.id, name, value))
        message = self.environment.hub.check_made(Message(kinds.PUSH, what, body, kinds.JSON))
        self.environment.nodes.to_session(self.realm, self.name, occupant.session, message)


def repeat(runner: RoomRunner, snapshots: list[tuple[str, Message]]) -> None:
    """Send the second copy of each snapshot.

    The node to which a client is connected forwards that copy only if the client's transport is unreliable.
    """
    for session, message in snapshots:
        if session in runner.occupants:
            copy = msgspec.structs.replace(message, name=messages.AGAIN)
            runner.environment.nodes.to_session(runner.realm, runner.name, session, copy)


def _may_lose(session: Session | None) -> bool:
    """Return whether the session's transport may lose messages.

    ``session`` is None if it is on another node. Its transport is then assumed to be unreliable.
    """
    return session is None or (session.peer is not None and bool(session.peer.apart & kinds.UNRELIABLE))


def _same(secret: str, received: str) -> bool:
    return hmac.compare_digest(secret.encode(), received.encode())
