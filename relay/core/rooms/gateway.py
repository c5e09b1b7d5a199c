"""Connects this node's sessions to game rooms on any node, and provides the ``$room.*`` procedures.

A *seat* is a member's place in a room. The room keeps it reserved for a while if the member disconnects.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

import attrs
import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay import app, errors
from relay.app.arguments import encode
from relay.core.authorization import is_allowed, session_may
from relay.core.channel_access import grant_of, is_admitted, login_allows
from relay.core.external_authorization import authorize_async
from relay.core.permissions import denies_by_room, has_subscriber_rooms
from relay.core.rooms import messages
from relay.core.rooms.returning_users import has_verified_user
from relay.core.rooms.room_types import RoomTypes
from relay.core.rooms.seat_count import SeatCounter
from relay.core.rooms.transport import LOCAL, RoomTransport
from relay.hosting.portable_deferred import PortableDeferred
from relay.util.coroutines import start_coroutine
from relay.util.node_ids import NodeId, NodeMask
from relay.util.weak_key import WeakKey
from relay.wire import kinds, rooms
from relay.wire._masked_repr import masked_repr
from relay.wire.bodies import check_nesting
from relay.wire.internode import ROOM, Target
from relay.wire.message import Message
from relay.wire.pinned_errors import NOT_SEATED
from relay.wire.rooms import Input, JoinCriteria, Name, Properties, RoomEvent, RoomListing, Seat, StateUpdate
from relay.wire.size_limits import describe_fault

if TYPE_CHECKING:
    from relay.core.channels.channels import Channels
    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.core.rooms.checkpoints.lookups import RoomLookups
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session

log = Logger()

MATCH_TIMEOUT_FACTOR: Final = 3
"""The timeout for a join, in multiples of ``nodes_timeout_s``.

It allows for the request to the matchmaker, and for the two requests that the matchmaker sends to other nodes.
"""
INFO_DEPTH_MAX: Final = 900
"""A room is saved and restored with its members' ``info``, within Python's recursion limit of 1,000."""
JOIN_RETRIES_MAX: Final = 2
JOIN_RETRY_DELAY_S: Final = 0.25
"""The time for all nodes to notice that a node has left, before a join that it interrupted is retried."""
FRAME_OVERHEAD_BYTES: Final = 240
"""The bytes that a frame needs in addition to its body, for the message name and the room name."""
ENDING_OVERHEAD_BYTES: Final = 512
"""The bytes that a frame needs in addition to a final state, for the room's name and the text of an error."""
PIECE_OVERHEAD_BYTES: Final = 48
PIECE_BYTES_MIN: Final = 100

_decode_input: Final = msgspec.json.Decoder(Input).decode


@attrs.define
class RoomLocation:
    """The last known location of a room.

    Attributes:
        node: The node that sent the room's most recent message.
        silent: The number of seconds since that message.
        has_sent_state: Whether the room has sent a state, which the client confirms, in the current second.
        last_rollback: The body of the latest rollback event that the session has been sent.
        is_seeking_ending: Whether the nodes are being asked how the match ended.
    """

    node: NodeMask
    silent: int = 0
    has_sent_state: bool = False
    last_rollback: bytes = b""
    is_seeking_ending: bool = False


class SeatsRecord(msgspec.Struct, frozen=True):
    """The rooms of a migrating session with their nodes, if known, the rooms from which it is barred, and its keys."""

    nodes_by_room: dict[str, NodeId | None]
    barred: set[str]
    seat_keys: dict[str, str] = {}

    def __repr__(self) -> str:
        return masked_repr(self, "seat_keys")


class RoomGateway:
    """Tracks which rooms each local session is in, and relays messages between sessions and rooms.

    It is registered as a plugin, to be notified when sessions disconnect, resume and end.

    Args:
        accept_input: Takes the realm, the session's ID and the input for a room on this node.
    """

    name = "$rooms"

    def __init__(
        self,
        hub: Hub,
        channels: Channels,
        nodes: RoomTransport,
        sessions: SessionManager,
        accept_input: Callable[[str, str, Input], None],
        stored_rooms: RoomLookups | None = None,
    ) -> None:
        self._accept_input = accept_input
        self._stored_rooms = stored_rooms
        self.locations: dict[Session, dict[str, RoomLocation]] = {}
        self._hub = hub
        self._channels = channels
        self._connections = sessions.connections
        self._rights = sessions.rights
        self._nodes = nodes
        self._barred: WeakKeyDictionary[WeakKey, set[str]] = WeakKeyDictionary()
        """For each session, the rooms from which it was removed because it lost its permission.

        Those rooms may still be reserving a seat for the session, and may still send it messages.
        """
        self._seat_keys: WeakKeyDictionary[WeakKey, dict[str, str]] = WeakKeyDictionary()
        """Each session's seat keys by room. A room may have no location yet when its key arrives."""
        hub.on_identity_changed.append(self._recheck)
        hub.migrating_services[self.name] = self

    def _recheck(self, session: Session, before: Identity) -> None:
        """Remove a session from the rooms that its permissions no longer let it join.

        Each of those rooms is told that the member has disconnected.
        """
        barred = {
            room for room in self._barred.pop(session.weak_key, ()) if not session_may(session, "call", "room", room)
        }
        if barred:
            self._barred[session.weak_key] = barred
        for room in list(self.locations.get(session, ())):
            if is_allowed(before.permissions, "call", "room", room) and not session_may(session, "call", "room", room):
                self.bar(session, room)

        # The earlier permissions know of the session's rooms only if they contained ``{room}`` too.
        if session in self.locations:
            self._apply_rooms(session)

    def bar(self, session: Session, room: str) -> None:
        """Remove a session from a room, and keep it out until its permissions allow it to join that room."""
        self._barred.setdefault(session.weak_key, set()).add(room)
        location = self.locations.get(session, {}).get(room)
        if location is not None:
            self._nodes.to_room(location.node, session, room, Message(kinds.PUSH, messages.AWAY))
            body = msgspec.json.encode(RoomEvent(room, "", "denied"))
            self._leave_room(session, room, Message(kinds.PUSH, rooms.LEFT, body, kinds.JSON))

    def receive(self, node: NodeMask, realm: str, room: str, session_id: str, message: Message) -> None:
        """Handle a message that a room on ``node`` sent to a local session."""
        action = message.name
        session = self._hub.sessions.get(session_id)
        if session is None or session.realm.name != realm or room in self._barred.get(session.weak_key, ()):
            if action == messages.HEARTBEAT:
                reply_target = Target(ROOM, room, session_id=session_id, node=node)
                self._nodes.send(node, realm, reply_target, Message(kinds.PUSH, messages.AWAY))
            return

        if action == messages.REPEAT:
            if session.peer is not None and session.peer.apart & kinds.UNRELIABLE:
                self._deliver(session, msgspec.structs.replace(message, name=rooms.STATE))
            return
        if action == rooms.LEFT:
            self._leave_room(session, room, message)
            return
        if action == messages.UNSEATED:
            self._forget_room(session, room)
            return

        location = self.locations.get(session, {}).get(room) or self._enter_room(session, room)
        location.node = node
        location.silent = 0
        if action == messages.ROLLBACK:
            if message.body != location.last_rollback:
                location.last_rollback = bytes(message.body)
                self._deliver(session, msgspec.structs.replace(message, name=rooms.EVENT))
            return
        if action in (rooms.STATE, rooms.EVENT):
            location.has_sent_state |= action == rooms.STATE
            self._deliver(session, message)
            return

        is_connected = self._is_connected(session)
        if is_connected == (action == messages.HEARTBEAT_AWAY):
            correction = messages.BACK if is_connected else messages.AWAY
            self._nodes.to_room(node, session, room, Message(kinds.PUSH, correction))

    def remember_key(self, session: Session, seat: Seat) -> None:
        """Keep the key of a session's new seat, to ask how the match ended if the room falls silent."""
        keys = self._seat_keys.setdefault(session.weak_key, {})
        keys.pop(seat.room, None)  # The newest key must come last.
        keys[seat.room] = seat.key

        # If a membership ends before its join has finished, nothing else removes the key.
        rooms_without_location = [room for room in keys if room not in self.locations.get(session, ())]
        for room in rooms_without_location[: -self._hub.config.rooms.rooms_per_session_max]:
            del keys[room]

    def deliver_ending(self, session: Session, room: str, ending: messages.Ending) -> dict[str, object]:
        """Send a returning member the last messages of a closed room, and return the data for its join's error.

        A client that still has the membership takes the messages. A reloaded page has only the error.
        """
        if ending.rollbacks:
            event = RoomEvent(room, ending.member, messages.ROLLBACK_EVENT, ending.rollbacks)
            self._deliver(session, Message(kinds.PUSH, rooms.EVENT, msgspec.json.encode(event), kinds.JSON))

        data: dict[str, object] = {"reason": "closed", "interruption": ending.interruption}
        needed_bytes = len(ending.state) + ENDING_OVERHEAD_BYTES
        bytes_max = self._hub.config.limits.frame_bytes_max
        if ending.state and needed_bytes <= bytes_max:
            state = msgspec.Raw(ending.state)
            update = StateUpdate(room, ending.member, ending.tick, ending.time, state, input=ending.input)
            self._deliver(session, Message(kinds.PUSH, rooms.STATE, msgspec.json.encode(update), kinds.JSON))
            if needed_bytes <= (getattr(session.peer, "fits", 0) or bytes_max):  # An error cannot be sent in pieces.
                data["state"] = state

        details = {"interruption": ending.interruption} if ending.interruption else None
        body = msgspec.json.encode(RoomEvent(room, ending.member, "closed", details))
        self._hub.deliver(Message(kinds.PUSH, rooms.LEFT, body, kinds.JSON), (session,))
        return data

    def input(self, session: Session, message: Message) -> None:
        """Forward a push to ``$room.input`` to its room. Raises ``RelayError`` if it is invalid.

        Input for a room that the session is not in is ignored, since the session may have just left.
        """
        bytes_max = self._hub.config.rooms.input_bytes_max
        if len(message.body) > bytes_max:
            raise errors.LimitExceeded(f"an input may have at most {bytes_max} bytes (rooms.input_bytes_max)")
        try:
            received = _decode_input(message.body)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise errors.BadBody(
                f"{rooms.INPUT} takes JSON with room, tick, seq and value: {describe_fault(error)}"
            ) from None
        location = self.locations.get(session, {}).get(received.room)
        if location is None:
            return
        if location.node == LOCAL:
            self._accept_input(session.realm.name, session.id, received)
        else:
            push = Message(kinds.PUSH, rooms.INPUT, message.body, kinds.JSON)
            self._nodes.to_room(location.node, session, received.room, push)

    def check_heartbeats(self) -> None:
        """Probe the members, and remove them from rooms that are silent for ``rooms.lost_s``. Called once a second."""
        for session, locations in list(self.locations.items()):
            if self._hub.sessions.get(session.id) is not session:
                del self.locations[session]  # the session has migrated to another node
                continue
            self._probe(session, locations)
            for room, location in list(locations.items()):
                location.silent += 1
                is_overdue = location.silent > self._hub.config.rooms.lost_s
                if is_overdue and not self._may_return(session, room, location) and not location.is_seeking_ending:
                    leaving = start_coroutine(self._leave_silent_room(session, room, location))
                    leaving.addErrback(lambda failure: log.failure("leaving a silent room failed", failure))

    async def _leave_silent_room(self, session: Session, room: str, location: RoomLocation) -> None:
        """End a membership as ``closed`` if a node knows how the match ended, and otherwise as ``lost``.

        A room's last messages are sent once, so this node misses them if it is frozen or cut off at the time. The
        search takes at most ``rooms.nodes_timeout_s``.
        """
        ending = None
        key = self._seat_keys.get(session.weak_key, {}).get(room)
        if key is not None:
            find = messages.FindRequest(JoinCriteria(room, key=key), ending_for=session.user)
            location.is_seeking_ending = True
            try:
                responses = (await self._nodes.search.ask_all(session.realm.name, find)).values()
            finally:
                location.is_seeking_ending = False
            ending = next((response.ending for response in responses if response.ending is not None), None)

        # Meanwhile, the session may have left, ended or migrated, or the room may have been heard from.
        is_member = self.locations.get(session, {}).get(room) is location
        if not is_member or location.silent <= self._hub.config.rooms.lost_s:
            return
        if ending is not None and session_may(session, "call", "room", room):
            self._forget_room(session, room)
            self.deliver_ending(session, room, ending)
        elif key is None and self._goes_on_without(session, room):
            # The host crashed while it was saving this session's join, so that join fails. A returning player tries
            # again, but would give the seat up if the room were reported as lost.
            self._forget_room(session, room)
        else:
            body = msgspec.json.encode(RoomEvent(room, "", "lost"))
            self._leave_room(session, room, Message(kinds.PUSH, rooms.LEFT, body, kinds.JSON))

    def _goes_on_without(self, session: Session, room: str) -> bool:
        stored = self._stored_rooms
        return stored is not None and stored.goes_on_without(session.realm.name, room, session.id)

    def _may_return(self, session: Session, room: str, location: RoomLocation) -> bool:
        if self._stored_rooms is None:
            return False
        return self._stored_rooms.may_return(session.realm.name, room, session.id, location.silent)

    def session_lost(self, session: Session, reason: str) -> None:
        """Notify the session's rooms that it is disconnected."""
        self._notify_rooms(session, messages.AWAY)

    def session_resumed(self, session: Session) -> None:
        """Notify the session's rooms that it has reconnected."""
        self._notify_rooms(session, messages.BACK)

    def session_ended(self, session: Session, reason: str) -> None:
        """Tell an ended session's rooms that the member has disconnected.

        The rooms keep the member's seats reserved. The player may only have reloaded the page, which also ends a
        session.
        """
        self._notify_rooms(session, messages.AWAY)
        self.locations.pop(session, None)
        self._seat_keys.pop(session.weak_key, None)

    def has_session(self, session: Session) -> bool:
        """Return whether a session is in any room."""
        return bool(self.locations.get(session))

    def export_session(self, session: Session) -> bytes:
        """Remove and return the seats of a session that is migrating to another node."""
        locations = self.locations.pop(session, {})
        barred = self._barred.pop(session.weak_key, set())
        seat_keys = self._seat_keys.pop(session.weak_key, {})
        if not locations and not barred:
            return b""
        node_ids = self._nodes.node_ids_by_mask()
        nodes_by_room = {room: node_ids.get(location.node) for room, location in locations.items()}
        return msgspec.json.encode(SeatsRecord(nodes_by_room, barred, seat_keys))

    def import_session(self, session: Session, state: bytes) -> None:
        """Restore the seats of a session that has migrated here, and the permissions that depend on them."""
        record = msgspec.json.decode(state, type=SeatsRecord)
        masks: dict[NodeId | None, NodeMask] = {node: mask for mask, node in self._nodes.node_ids_by_mask().items()}
        for room, node in record.nodes_by_room.items():
            if room not in self.locations.get(session, ()):
                location = self._enter_room(session, room)
                # If the node is unreachable, the room either reports its new location or times out as lost.
                location.node = masks.get(node, LOCAL)
        self._seat_keys.setdefault(session.weak_key, {}).update(record.seat_keys)
        for room in record.barred:
            self.bar(session, room)

    def _probe(self, session: Session, locations: dict[str, RoomLocation]) -> None:
        """Tell a session's rooms if its client has stopped confirming their states.

        Time for which this node is stalled, or has paused reading from the client, does not count towards ``away``.
        """
        expects_response = False
        for location in locations.values():
            expects_response |= location.has_sent_state
            location.has_sent_state = False

        connection = self._connections.get(session)
        if connection is None or connection.is_unresponsive:
            return
        connection.probe(expects_response=expects_response)
        if not self._is_connected(session):
            self._notify_rooms(session, messages.AWAY)

    def _is_connected(self, session: Session) -> bool:
        connection = self._connections.get(session)
        return connection is not None and not connection.is_unresponsive

    def _deliver(self, session: Session, message: Message) -> None:
        hub = self._hub
        frame_bytes_max = 0 if session.peer is None else session.peer.fits
        if not frame_bytes_max or len(message.body) <= frame_bytes_max - FRAME_OVERHEAD_BYTES:
            hub.deliver(message, (session,))
            return

        flags = message.flags & kinds.UNRELIABLE
        piece_bytes = max(frame_bytes_max - PIECE_OVERHEAD_BYTES, PIECE_BYTES_MIN)
        for piece in rooms.pieces(message.body, message.name == rooms.STATE, piece_bytes):
            hub.deliver(Message(kinds.PUSH, rooms.PIECE, piece, kinds.RAW, flags), (session,))

    def _notify_rooms(self, session: Session, action: str) -> None:
        for room, location in list(self.locations.get(session, {}).items()):
            self._nodes.to_room(location.node, session, room, Message(kinds.PUSH, action))

    def _enter_room(self, session: Session, room: str) -> RoomLocation:
        location = self.locations.setdefault(session, {})[room] = RoomLocation(0)
        self._apply_rooms(session)
        return location

    def _apply_rooms(self, session: Session) -> None:
        """Expand ``{room}`` in a session's permissions, and end what they then rule out."""
        before = session.identity
        self._update_permissions(session)
        permissions = session.identity.permissions
        if permissions is not before.permissions and denies_by_room(permissions.permit):
            self._rights.recheck(session, before)

    def _leave_room(self, session: Session, room: str, left: Message) -> None:
        self._forget_room(session, room)
        self._hub.deliver(left, (session,))

    def _forget_room(self, session: Session, room: str) -> None:
        """Remove a session from a room, and revoke the subscriptions that depended on being in that room."""
        locations = self.locations.get(session, {})
        locations.pop(room, None)
        self._seat_keys.get(session.weak_key, {}).pop(room, None)
        if not locations:
            self.locations.pop(session, None)
        self._update_permissions(session)

        current = session.identity.permissions
        in_room = current.in_rooms((room,))
        member = attrs.evolve(session.identity, permissions=in_room)
        for name in self._channels.names_of(session) if in_room is not current else ():
            if login_allows(member, name) and not is_admitted(session, name, grant_of(session, name)):
                self._channels.revoke(session, name, errors.Denied(f"the session is no longer in {room}"))
        if has_subscriber_rooms(current.permit) and not session.ended:
            self._rights.recheck(session, member)  # It may have lost the right to watch a channel's members.

    def _update_permissions(self, session: Session) -> None:
        permissions = session.identity.permissions.in_rooms(tuple(self.locations.get(session, ())))
        session.identity = attrs.evolve(session.identity, permissions=permissions)


@app.route(rooms.PREFIX)
class RoomProcedures:
    """The ``$room.*`` procedures. The ``call`` permission controls which rooms a session may join."""

    def __init__(
        self, hub: Hub, gateway: RoomGateway, nodes: RoomTransport, classes: RoomTypes, random_id: Callable[[int], str]
    ) -> None:
        self._hub = hub
        self._gateway = gateway
        self._nodes = nodes
        self._room_types = classes
        self._random_id = random_id
        self._seats = SeatCounter(gateway.locations)

    @app.pull
    async def join(self, ctx: app.Context, wish: JoinCriteria) -> Seat:
        """Join or create a room, and return the seat."""
        session = ctx.session
        rooms_max = self._hub.config.rooms.rooms_per_session_max
        pattern = await self._check(ctx, wish.room)
        if self._hub.migrations is not None:
            await self._hub.migrations.locations.announce_and_wait(session)
        if wish.key and (wish.create or wish.room == pattern):
            raise errors.BadBody("a seat key requires a specific room name, and cannot be combined with create")
        if wish.private and (wish.join or not wish.create):
            raise errors.BadBody("private only applies when creating a room; others join it by name and code")
        if wish.spectator and wish.create:
            raise errors.BadBody("a spectator cannot create a room")
        if self._seats.count_with(session, wish.room) > rooms_max:
            raise errors.LimitExceeded(f"a session may be in at most {rooms_max} rooms (rooms.rooms_per_session_max)")

        room_type = self._room_types.of(pattern)
        match = messages.MatchRequest(
            wish,
            session.id,
            session.user,
            join_id=self._random_id(9),
            tries=room_type.matchmaking_tries,
            rejoin_by_user=room_type.rejoin_by_user,
            is_user_verified=has_verified_user(session.identity),
        )
        try:
            check_nesting(wish.info, INFO_DEPTH_MAX)
            msgspec.msgpack.encode(wish)
        except msgspec.DecodeError, RecursionError:
            raise errors.BadBody(f"info is nested more than {INFO_DEPTH_MAX} levels deep; flatten it") from None
        except OverflowError:
            raise errors.BadBody("integers in properties and info must fit in 64 bits") from None

        # If the caller cancels, the other nodes still complete the join. It must therefore count against the limit
        # until it has finished.
        seat: Deferred[Seat] = Deferred()

        def finished(result: Seat | Failure) -> None:
            self._seats.finish_join(session, wish.room, result.room if isinstance(result, Seat) else None)
            if isinstance(result, Seat) and not session_may(session, "call", "room", result.room):
                self._gateway.bar(session, result.room)
                result = Failure(errors.Denied(f"the session no longer has the permission `call` for {result.room}"))
            if isinstance(result, Seat):
                self._gateway.remember_key(session, result)
            if not seat.called:
                seat.callback(result)
            elif isinstance(result, Failure) and not isinstance(result.value, errors.RelayError):
                log.failure("a cancelled room join failed", result)

        self._seats.start_join(session, wish.room)
        if wish.key:
            matching = self._reclaim_seat(session, pattern, match)
        else:
            matching = self._request_seat(session.realm.name, pattern, match)
        start_coroutine(matching).addBoth(finished)
        return await PortableDeferred(seat)  # A failure that stayed in ``seat`` would be in a cycle with this frame.

    @app.route("list")
    @app.pull
    async def listed(
        self, ctx: app.Context, room: Name, properties: Properties | None = None
    ) -> list[RoomListing] | app.Reply:
        """List the public rooms of a class, fullest first."""
        if await self._check(ctx, room) != room:
            raise errors.BadName(f"listing rooms requires a pattern, such as {self._room_types.of(room).pattern}")
        find = messages.FindRequest(JoinCriteria(room, properties=properties or {}))
        responses, is_complete = await self._nodes.search.survey(ctx.session.realm.name, find)
        by_name = {listing.room: listing for response in responses.values() for listing in response.rooms}
        fullest_first = sorted(by_name.values(), key=lambda listing: (-listing.players, listing.room))
        listings = fullest_first[: self._hub.config.rooms.listed_max]
        if is_complete:
            return listings
        body, codec = encode(listings, ctx.message.codec)
        return app.Reply(body, codec, {rooms.INCOMPLETE: "true"})

    @app.pull
    async def ask(self, ctx: app.Context, room: Name, name: Name, value: Any = None) -> app.Reply:
        """Send a request to a room that the session is in, and return the room's reply."""
        self._check_size(ctx)
        session = ctx.session
        location = self._gateway.locations.get(session, {}).get(room)
        if location is None:
            raise errors.NotFound(NOT_SEATED.format(room=room))
        request = messages.MemberCall(room, session.id, name, msgspec.json.encode(value))
        return app.Reply(await self._send_to_room(session, location, request, bytes), kinds.JSON)

    @app.pull
    async def leave(self, ctx: app.Context, room: Name, member: Name) -> None:
        """Leave a room. This does nothing unless ``member`` is the session's member ID in that room."""
        session = ctx.session
        location = self._gateway.locations.get(session, {}).get(room)
        if location is not None:
            request = messages.LeaveRequest(room, session.id, member)
            await self._send_to_room(session, location, request, type(None))

    async def _send_to_room(
        self, session: Session, location: RoomLocation, request: messages.HostRequest, response_type: type[Any]
    ) -> Any:
        """Return the room's response. A checkpointed room outlives its node, so it is only unavailable without it."""
        unreachable = errors.Unavailable if self._room_types.is_checkpointed(request.room) else errors.NoReceiver
        return await self._nodes.request(location.node, session.realm.name, request, response_type, 2, unreachable)

    async def _reclaim_seat(self, session: Session, pattern: str, match: messages.MatchRequest) -> Seat:
        """Ask for the seat that a key names. If its match has ended, tell the session how, before the join fails."""
        realm = session.realm.name
        room = match.wish.room
        try:
            return await self._request_seat(realm, pattern, match)
        except (errors.NotFound, errors.Gone) as error:  # It is ``Gone`` if another room has the name by now.
            find = messages.FindRequest(JoinCriteria(room, key=match.wish.key), ending_for=match.user)
            responses = (await self._nodes.search.ask_all(realm, find)).values()
            ending = next((response.ending for response in responses if response.ending is not None), None)
            if ending is None and any(response.is_ending for response in responses):
                raise errors.Unavailable(f"the end of the match in {room} is being stored; try again") from None
            if ending is not None and session.user == match.user and session_may(session, "call", "room", room):
                vars(error)["data"] = self._gateway.deliver_ending(session, room, ending)
            raise

    async def _request_seat(self, realm: str, pattern: str, match: messages.MatchRequest) -> Seat:
        """Ask the matchmaker for a seat, and retry if a node that handles the join leaves meanwhile."""
        retries_left = 0 if match.wish.key else JOIN_RETRIES_MAX  # Clients retry with a seat key themselves.

        while True:
            nodes_before = set(self._nodes.node_ids_by_mask().values())
            try:
                return await self._ask_matchmaker(realm, pattern, match)
            except errors.NoReceiver:
                if not retries_left:
                    raise
                await deferLater(self._hub.clock, JOIN_RETRY_DELAY_S)
                # If no node has left, the error may be the room's own rejection.
                lost_nodes = nodes_before.difference(self._nodes.node_ids_by_mask().values())
                if not lost_nodes or match.session not in self._hub.sessions:
                    raise

            retries_left -= 1
            match = msgspec.structs.replace(match, is_retry=True)

    async def _ask_matchmaker(self, realm: str, pattern: str, match: messages.MatchRequest) -> Seat:
        """Send a join to the class's matchmaker, or to a substitute if that is frozen.

        The matchmaker is probed first. Once it has the join, it would complete it on waking, and take a second seat.
        """
        search = self._nodes.search
        matchmaker = self._nodes.matchmaker_for(realm, pattern)
        if match.wish.room == pattern:
            if not await search.is_responsive(matchmaker, realm, is_patient=True):
                matchmaker = self._nodes.matchmaker_for(realm, pattern, excluded=search.silent_nodes)
        elif match.wish.join and not await search.is_responsive(matchmaker, realm, is_patient=False):
            # Any node can lead a session to an existing room, but only the matchmaker may give a name away.
            responses = await search.locate(realm, messages.FindRequest(JoinCriteria(match.wish.room)))
            if any(response.rooms for response in responses.values()):
                matchmaker = LOCAL
                match = msgspec.structs.replace(match, wish=msgspec.structs.replace(match.wish, create=False))
        return await self._nodes.request(matchmaker, realm, match, Seat, MATCH_TIMEOUT_FACTOR)

    async def _check(self, ctx: app.Context, room: str) -> str:
        """Check the request's size and the caller's permission, and return the pattern of the room's class."""
        self._check_size(ctx)
        await authorize_async(ctx.session, "call", "room", room)
        return self._room_types.of(room).pattern

    def _check_size(self, ctx: app.Context) -> None:
        bytes_max = self._hub.config.rooms.request_bytes_max
        if len(ctx.message.body) > bytes_max:
            raise errors.LimitExceeded(
                f"a request to a room may have at most {bytes_max} bytes (rooms.request_bytes_max)"
            )
