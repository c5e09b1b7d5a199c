"""The client API for game rooms, as in ``client.rooms.join_or_create("arena.*")``. See ``docs/guides/games.md``.

A room's first snapshot and events can arrive before the response to the join, so ``Rooms`` buffers them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable
from itertools import count
from typing import TYPE_CHECKING, Any, Final, TypedDict, Unpack

import msgspec

from relay import errors
from relay.client._room_requests import HeldRequests
from relay.client.events import Event
from relay.client.room_snapshots import SnapshotBuffer
from relay.client.runtime import OneShotEvent, Task
from relay.client.subscriptions import Pushes
from relay.wire import kinds, rooms
from relay.wire.bodies import encode_body, refuse_masked_secrets
from relay.wire.message import Message
from relay.wire.pinned_errors import is_not_seated
from relay.wire.rooms import Input, JoinCriteria, Properties, RoomEvent, RoomListing, Seat, State, StateUpdate

if TYPE_CHECKING:
    from relay.client.api import Pulling
    from relay.client.driver import Driver

CONFIRM_S: Final = 0.1
"""The minimum interval between snapshot acknowledgements."""
LOOK_S: Final = 0.25
"""How often to check whether input must be resent, or the room must be rejoined in a new session."""
AGAIN_S: Final = 0.01
LOSSY: Final = ("udp", "quic")
"""The transports that can lose messages. On these, each input is sent a second time after ``AGAIN_S``."""
EARLY_MAX: Final = 1000
FIRST_S: Final = 30.0
"""How long to wait for the first snapshot."""
_PROBED_RATE_MIN: Final = 1.0
"""In a room with fewer steps per second, silence is normal and does not cause a probe."""
_LEAVE_RETRY_S: Final = 1.0
_REJOINING: Final = "rejoining"
"""Takes the place of a membership's session ID while the room is being rejoined."""

_decode_update: Final = msgspec.json.Decoder(StateUpdate).decode
_decode_event: Final = msgspec.json.Decoder(RoomEvent).decode


class JoinOptions(TypedDict, total=False):
    """Keyword arguments for joining a room.

    Attributes:
        info: A JSON value for the room's ``admit`` method.
        on_state: Called with each new state.
        on_event: Called with the name and value of each room event.
        on_left: Called with the reason when the membership ends.
    """

    info: Any
    on_state: Callable[[State], Any] | None
    on_event: Callable[[str, Any], Any] | None
    on_left: Callable[[str], Any] | None


class RoomListings(list[RoomListing]):
    """The rooms that ``Rooms.list`` has found. ``incomplete`` says whether a node's rooms may be missing."""

    incomplete: bool = False


class Rooms:
    """Finds, creates and joins game rooms. Use it through ``Client.rooms``.

    The methods that join return once the first state has arrived, and raise ``RelayError`` on failure.
    """

    def __init__(self, driver: Driver, pull: Pulling) -> None:
        self.driver = driver
        self.pull = pull
        self.joined: dict[str, JoinedRoom] = {}
        self._early_payloads: deque[StateUpdate | tuple[str, RoomEvent]] = deque(maxlen=EARLY_MAX)
        self._reassembler = rooms.Reassembler()
        self._pending_joins = 0
        self._abandoned_member = ""
        Pushes(driver, f"{rooms.PREFIX}.*", self._handle_push)
        driver.core.subscriptions.add_seat_check(self._is_rejoining)

    async def join_or_create(
        self, room: str, properties: Properties | None = None, **more: Unpack[JoinOptions]
    ) -> JoinedRoom:
        """Join a matching room, or create one if none has a free seat.

        ``room`` is a room name or a pattern. Of the rooms that match it and ``properties``, the fullest one with a free
        seat is chosen.
        """
        return await self._join(JoinCriteria(room, create=True, properties=properties or {}), more)

    async def join(
        self,
        room: str,
        properties: Properties | None = None,
        *,
        code: str = "",
        spectator: bool = False,
        key: str = "",
        **more: Unpack[JoinOptions],
    ) -> JoinedRoom:
        """Join an existing room.

        Args:
            room: A room name or a pattern.
            properties: Properties that the room must have.
            code: The code of a private room.
            spectator: Watch without playing.
            key: The key of a reserved seat.
        """
        return await self._join(
            JoinCriteria(room, properties=properties or {}, code=code, spectator=spectator, key=key), more
        )

    async def create(
        self, room: str, properties: Properties | None = None, *, private: bool = False, **more: Unpack[JoinOptions]
    ) -> JoinedRoom:
        """Create a room and join it. Others can join a ``private`` room only with its ``name`` and ``code``.

        The name of a private room is ``room`` with a random part.
        """
        return await self._join(
            JoinCriteria(room, join=False, create=True, properties=properties or {}, private=private), more
        )

    async def list(self, pattern: str, properties: Properties | None = None) -> RoomListings:
        """List the public rooms that match ``pattern`` and ``properties``, fullest first.

        The result is a list of ``RoomListing``. Its attribute ``incomplete`` is true if a node's rooms may be missing.
        """
        reply = await self.pull(rooms.LIST, {"room": pattern, "properties": properties})
        listings = RoomListings(msgspec.json.decode(reply.body, type=list[RoomListing]))
        listings.incomplete = rooms.INCOMPLETE in reply.metadata
        return listings

    async def seat(self, criteria: JoinCriteria, seated: Callable[[Seat], JoinedRoom]) -> JoinedRoom:
        """Request a seat, and call ``seated`` to create the ``JoinedRoom``.

        Updates that arrived before the server's response are then delivered to the new ``JoinedRoom``.
        """
        self._pending_joins += 1
        try:
            reply = await self.pull(rooms.JOIN, criteria)
            joined = seated(msgspec.json.decode(reply.body, type=Seat))
            if not joined.reason:  # A membership that has ended while it rejoined must not displace a newer one.
                previous = self.joined.get(joined.name, joined)
                self.joined[joined.name] = joined
                if previous is not joined:  # This join has overtaken its rejoin, and a session has one seat in a room.
                    previous.end("replaced")
            early = self._early_payloads
            self._early_payloads = deque(maxlen=EARLY_MAX)
        finally:
            self._pending_joins -= 1

        for payload in early:
            self._dispatch(payload)
        return joined

    async def _join(self, criteria: JoinCriteria, options: JoinOptions) -> JoinedRoom:
        criteria = msgspec.structs.replace(criteria, info=options.get("info"))
        joined = await self.seat(criteria, lambda seat: JoinedRoom(self, seat, options))
        try:
            await joined.first.wait()
        except BaseException:
            joined.end("left")  # The room is notified when its next snapshot arrives.
            raise
        return joined

    def _is_rejoining(self, channel: str | None) -> bool:
        """Return whether a seat has yet to be reclaimed: any, or one that ``{room}`` may stand for in ``channel``."""
        if channel is not None:
            return any(name in channel and joined._awaits_seat() for name, joined in self.joined.items())
        welcome = self.driver.core.link.welcome
        return welcome is not None and any(joined._session != welcome.session for joined in self.joined.values())

    def _handle_push(self, event: Event) -> None:
        name = event.name
        body = event.body
        if name == rooms.PIECE:
            reassembled = self._reassembler.add(body)
            if reassembled is None:
                return
            name, body = reassembled

        if name == rooms.STATE:
            self._dispatch(_decode_update(body))
        elif name in (rooms.EVENT, rooms.LEFT):
            self._dispatch((name, _decode_event(body)))

    def _dispatch(self, payload: StateUpdate | tuple[str, RoomEvent]) -> None:
        content = payload if isinstance(payload, StateUpdate) else payload[1]
        joined = self.joined.get(content.room)
        if joined is not None and content.member in ("", joined.member):
            joined._receive(payload)
        elif self._pending_joins:
            self._early_payloads.append(payload)
        elif isinstance(payload, StateUpdate) and content.member != self._abandoned_member:
            # This belongs to an abandoned join, so free the seat.
            self._abandoned_member = content.member
            self.free_seat(content.room, content.member)

    def free_seat(self, room: str, member: str) -> None:
        """Leave in the background, and try again after a temporary error, for as long as the client is open."""

        async def leave() -> None:
            try:
                await self.pull(rooms.LEAVE, {"room": room, "member": member})
            except errors.RelayError as error:
                if not error.temporary:
                    raise
                if self.driver.core.requests.closed is None:
                    runtime = self.driver.runtime
                    runtime.call_at(runtime.now() + _LEAVE_RETRY_S, lambda: self.free_seat(room, member))

        self.driver.callbacks.spawn(leave(), f"leaving {room}")


class JoinedRoom:
    """The client's membership of a game room.

    ``async for state in room`` yields the newest state whenever it changes, until the membership ends.

    Attributes:
        name: The room's name.
        member: This client's member ID in the room.
        key: The key for reclaiming this seat.
        code: The code with which others can join a private room.
        reason: Why the membership ended: ``left``, ``kicked``, ``expired``, ``closed``, ``replaced`` or ``lost``.
            It is "" while the membership is active.
        interruption: If ``reason`` is ``closed``, why the match was cut short, such as ``shutdown``. It is "" if the
            room has closed itself.
    """

    def __init__(self, owner: Rooms, seat: Seat, more: JoinOptions) -> None:
        self.name = seat.room
        self.member = seat.member
        self.key = seat.key
        self.code = seat.code
        self.spectator = seat.spectator
        self.rate = seat.rate
        self.properties = seat.properties
        self.reason = ""
        self.interruption = ""

        self._owner = owner
        self._options = more
        self._driver = driver = owner.driver
        self.first = OneShotEvent(driver.runtime)
        self._state_changed = OneShotEvent(driver.runtime)
        self._snapshots = SnapshotBuffer()
        self._events: deque[RoomEvent] = deque(maxlen=EARLY_MAX)
        self._input_seq = 0
        self._input_value = msgspec.Raw(b"null")
        self._sent_at = float("-inf")
        self._started_at = driver.runtime.now()
        self._session = self._current_session_id()
        self._routed_session = self._session
        """The latest session whose node knows where the room is. It may learn that after it has confirmed a rejoin."""
        self._request_numbers = count()
        self._held_requests = HeldRequests(driver.runtime, self.name, driver.core.options.pending_max)
        self._timer: Task = driver.runtime.call_at(self._started_at + LOOK_S, self._poll)

    @property
    def state(self) -> State:
        """The newest state. Do not modify it."""
        return self._snapshots.newest.state

    @property
    def tick(self) -> int:
        """The tick number of ``state``."""
        return self._snapshots.newest.tick

    @property
    def rollbacks(self) -> int:
        """How often play has gone back to a checkpoint. Each time adds 2**32 to ``tick``."""
        rollbacks: int = vars(self).get("rollbacks", self.tick // rooms.ROLLBACK_TICKS)
        return rollbacks

    @rollbacks.setter
    def rollbacks(self, value: int) -> None:
        vars(self)["rollbacks"] = value  # A game that predicts its moves may keep its own count under this name.

    @property
    def taken(self) -> int:
        """The sequence number of the last input that ``state`` reflects."""
        return self._snapshots.input

    def now(self) -> float:
        """Estimate the current time on the room's clock, which is the clock that the room's ``step`` method sees.

        The result is the timestamp that a state would have if it arrived now.
        """
        return self._snapshots.time(self._driver.runtime.now())

    def around(self, delay_s: float) -> tuple[State, State, float]:
        """Return the states before and after ``now() - delay_s`` and the factor for interpolating between them."""
        return self._snapshots.around(self.now() - delay_s)

    def input(self, value: object) -> int:
        """Set the player's current input, and return its sequence number.

        The input is resent until the room has received it, unless a newer input replaces it first. Raises ``Denied``
        for a spectator.
        """
        if self.spectator:
            raise errors.Denied("a spectator has no input")
        self._input_value = msgspec.Raw(encode_body(value, kinds.JSON))
        self._input_seq += 1
        self._send_input()

        state = self._driver.state
        runtime = self._driver.runtime
        seq = self._input_seq
        if state is not None and state.address.scheme in LOSSY:
            runtime.call_at(runtime.now() + AGAIN_S, lambda: self._send_input() if seq == self._input_seq else None)
        return self._input_seq

    async def ask(self, name: str, value: object = None) -> Any:
        """Call the room's ``asked`` method and return its result. Raises ``RelayError``.

        While the client reconnects, the request waits for the seat, within ``request_timeout_s``. The room never gets
        it twice.
        """
        # It is encoded now, because the program may change the value while the request waits.
        request = encode_body({"room": self.name, "name": name, "value": value}, kinds.JSON)
        refuse_masked_secrets(value, request)
        return (await self._call_from_seat(rooms.ASK, msgspec.Raw(request))).value

    async def leave(self) -> None:
        """Leave the room and free the seat. Raises ``RelayError``."""
        if not self.reason:
            try:
                await self._call_from_seat(rooms.LEAVE, {"room": self.name, "member": self.member})
            except BaseException:
                # A room whose state does not change sends no snapshot that would reveal the seat.
                if self._driver.core.requests.closed is None:
                    self._owner.free_seat(self.name, self.member)
                raise
            finally:
                self.end("left")

    async def __aiter__(self) -> AsyncIterator[State]:
        tick = None
        while tick != self.tick or not self.reason:
            if tick == self.tick:
                await self._state_changed.wait()
            else:
                tick = self.tick
                yield self.state

    # --- for Rooms --------------------------------------------------------------------------------------------------

    def _receive(self, payload: StateUpdate | tuple[str, RoomEvent]) -> None:
        """Handle a state update or an event from the room. Events are buffered until the first state arrives."""
        call = self._driver.callbacks.call
        now = self._driver.runtime.now()
        if isinstance(payload, StateUpdate):
            self._routed_session = self._latest_session_id()
            self._release_requests()
            if not self._snapshots.apply(payload, now):
                return
            self.rate = payload.rate or self.rate
            if now - self._sent_at >= CONFIRM_S:
                self._send_input()
            call(self._options.get("on_state"), self.state)
            self.first.fire()
            state_changed = self._state_changed
            self._state_changed = OneShotEvent(self._driver.runtime)
            state_changed.fire()
        else:
            push_name, event = payload
            if push_name == rooms.LEFT:
                self.interruption = (event.value or {}).get("interruption", "")
                self.end(event.name)
            else:
                self._events.append(event)

        while self._events and self._snapshots.recent:
            event = self._events.popleft()
            call(self._options.get("on_event"), event.name, event.value)

    def end(self, reason: str) -> None:
        """End the membership locally."""
        if self.reason:
            return
        self.reason = reason
        self._timer.cancel()
        if self._owner.joined.get(self.name) is self:
            del self._owner.joined[self.name]

        self.first.fire(errors.Gone(f"the seat in {self.name} has ended before its first state: {reason}"))
        self._state_changed.fire()
        self._release_requests()
        if self._snapshots.recent:
            self._driver.callbacks.call(self._options.get("on_left"), reason)

    # --- internals --------------------------------------------------------------------------------------------------

    def _current_session_id(self) -> str:
        """Return the session ID, or "" while the client is disconnected."""
        state = self._driver.state
        welcome = self._driver.core.link.welcome
        if welcome is None or state is None or state.state != "ready":
            return ""
        return welcome.session

    def _latest_session_id(self) -> str:
        """Return the session ID, even while the client is disconnected and hopes to resume that session."""
        welcome = self._driver.core.link.welcome
        return self._session if welcome is None else welcome.session

    def _awaits_seat(self) -> bool:
        return not self.reason and not self._latest_session_id() == self._session == self._routed_session

    def _release_requests(self) -> None:
        if self._held_requests and not self._awaits_seat():
            self._held_requests.release()
        if self._driver.core.outbound.held:
            self._driver.run(self._driver.core.outbound.release_held)

    async def _call_from_seat(self, procedure: str, request: object) -> Event:
        """Call a procedure that needs the seat.

        A disconnected client queues the call as usual, so that it keeps its place if the session is resumed. In a new
        session it precedes the rejoin, and the node keeps it from the room. Only then is it sent again.
        """
        runtime = self._driver.runtime
        number = next(self._request_numbers)
        timeout_s = self._driver.core.options.request_timeout_s
        deadline = runtime.now() + timeout_s
        while True:
            if self._awaits_seat() or self._held_requests:
                runtime.call_at(runtime.now(), self._release_requests)  # The others may have been released already.
                await self._held_requests.wait(number, deadline)
                timeout_s = max(deadline - runtime.now(), LOOK_S)

            if procedure == rooms.ASK and self.reason and self.name in self._owner.joined:
                # The request names only the room, so it would be made from the newer seat.
                raise errors.NotFound(f"this membership in {self.name} has ended ({self.reason}); use the newer one")
            session = self._latest_session_id()
            try:
                reply = await self._owner.pull(procedure, request, timeout_s)
            except errors.NotFound as error:
                was_unseated = is_not_seated(error, self.name)
                if was_unseated and self.reason:
                    raise errors.NotFound(f"{error}: the membership has ended ({self.reason})") from None
                if not was_unseated or not self._has_outlived(session):
                    raise
            else:
                # A session without a seat can leave without an error.
                if procedure != rooms.LEAVE or not self._has_outlived(session):
                    return reply

    def _has_outlived(self, session: str) -> bool:
        return not self.reason and self._latest_session_id() != session

    def _send_input(self) -> None:
        """Acknowledge the newest snapshot, and send the current input if the room has not processed it."""
        core = self._driver.core
        snapshots = self._snapshots
        if (
            self.reason
            or not self._current_session_id()
            or core.requests.closed is not None
            or not core.outbound.has_room
        ):
            return

        payload = Input(self.name, snapshots.newest.tick if snapshots.recent else 0)
        if self._input_seq > snapshots.input:
            payload.seq = self._input_seq
            payload.value = self._input_value
        message = Message(
            kinds.PUSH,
            rooms.INPUT,
            msgspec.json.encode(payload),
            codec=kinds.JSON,
            flags=kinds.UNRELIABLE | kinds.LATEST,
            fields={kinds.CONFLATION_KEY: self.name},
        )
        self._sent_at = self._driver.runtime.now()
        self._driver.tell(message)
        if self.rate >= _PROBED_RATE_MIN:
            self._driver.expect_traffic()

    def _poll(self) -> None:
        now = self._driver.runtime.now()
        session = self._current_session_id()
        self._timer = self._driver.runtime.call_at(now + LOOK_S, self._poll)
        if session and session == self._session:  # Requests must not depend on a state, which may be lost.
            self._routed_session = session
            self._release_requests()

        if self._driver.closed is not None:
            self.end("left" if self._driver.closed.error is None else "lost")
        elif not self._snapshots.recent and now - self._started_at > FIRST_S:
            self.end("lost")
        elif session and self._session not in (session, _REJOINING):
            self._session = _REJOINING
            self._driver.callbacks.spawn(self._rejoin(session), f"joining {self.name} again")
        elif self._input_seq > self._snapshots.input and now - self._sent_at >= LOOK_S:
            self._send_input()

    async def _rejoin(self, session: str) -> None:
        try:
            await self._owner.seat(JoinCriteria(self.name, key=self.key), lambda seat: self)
        except errors.RelayError as error:
            if error.temporary:
                session = ""  # The next poll tries again.
                if isinstance(error, errors.RoomSetAside):
                    self._held_requests.fail(error)
            elif isinstance(error, errors.NotFound):  # The room is gone, not only the seat.
                self.end("lost")
            elif not isinstance(error, errors.Conflict):  # Conflict means that an earlier attempt succeeded.
                self.end("expired")
        self._session = session
        self._release_requests()
