"""The sessions of this node that are in rooms, wherever those are; and ``$room.…``, as their clients call it."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, Final

import attrs
import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay import app, errors
from relay.core.rooms import messages
from relay.core.rooms.matchmaking import survey
from relay.core.rooms.room_types import RoomTypes
from relay.core.rooms.transport import RoomTransport
from relay.wire import kinds, names, rooms
from relay.wire.internode import ROOM, Target
from relay.wire.message import Message
from relay.wire.rooms import Input, JoinCriteria, Name, Properties, RoomEvent, RoomListing, Seat

if TYPE_CHECKING:
    from relay.core.channels.channels import Channels
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session

log = Logger(namespace="relay.rooms")

MATCH_TURNS: Final = 3
"""The node that matches asks others twice."""
AROUND_BYTES: Final = 240
"""Of a frame, beside its body: the push's name, and that of a room as its conflation key."""
AROUND_PIECE_BYTES: Final = 48
PIECE_BYTES_MIN: Final = 100

_input: Final = msgspec.json.Decoder(Input).decode


@attrs.define
class RoomLocation:
    """The node that a room was heard from last; ``silent``: for how many looks since."""

    node: int
    silent: int = 0


class RoomGateway:
    """As a plugin it hears of sessions that are lost, come back and end."""

    name = "$rooms"

    def __init__(self, hub: Hub, channels: Channels, nodes: RoomTransport) -> None:
        self.places: dict[Session, dict[str, RoomLocation]] = {}
        self._hub = hub
        self._channels = channels
        self._nodes = nodes

    def told(self, node: int, realm: str, target: Target, message: Message) -> None:
        """Something of a room on ``node`` for a session."""
        room, what = target.name, message.name
        session = self._hub.sessions.get(target.text)
        if session is None or session.realm.name != realm:
            if what == messages.BEAT:
                back = Target(ROOM, room, text=target.text, node=node)
                self._nodes.tell(node, realm, back, Message(kinds.PUSH, messages.AWAY))
            return
        if what == messages.AGAIN:
            if session.peer is not None and session.peer.apart & kinds.UNRELIABLE:
                self._deliver(session, msgspec.structs.replace(message, name=rooms.STATE))
            return
        if what == rooms.LEFT:
            self._out(session, room, message)
            return
        place = self.places.get(session, {}).get(room) or self._in(session, room)
        place.node, place.silent = node, 0
        if what in (rooms.STATE, rooms.EVENT):
            self._deliver(session, message)
        elif (session.peer is None) != (what == messages.BEAT_AWAY):
            self._nodes.to_room(
                node, session, room, Message(kinds.PUSH, messages.BACK if session.peer else messages.AWAY)
            )

    def input(self, session: Session, message: Message) -> None:
        """A push to ``$room.input``. One for a room that the session is not in has crossed its leaving. Raises
        ``RelayError``."""
        most = self._hub.config.rooms.input_bytes_max
        if len(message.body) > most:
            raise errors.LimitExceeded(f"an input has at most {most} bytes (rooms.input_bytes_max)")
        try:
            room = _input(message.body).room
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise errors.BadBody(f"{rooms.INPUT} takes JSON with room, tick, seq and value: {error}") from None
        place = self.places.get(session, {}).get(room)
        if place is not None:
            self._nodes.to_room(place.node, session, room, Message(kinds.PUSH, rooms.INPUT, message.body, kinds.JSON))

    def look(self) -> None:
        """A second has passed."""
        for session, places in list(self.places.items()):
            if self._hub.sessions.get(session.id) is not session:
                del self.places[session]  # it has moved to another node
                continue
            for room, place in list(places.items()):
                place.silent += 1
                if place.silent > self._hub.config.rooms.lost_s:
                    body = msgspec.json.encode(RoomEvent(room, "", "lost"))
                    self._out(session, room, Message(kinds.PUSH, rooms.LEFT, body, kinds.JSON))

    def session_lost(self, session: Session, reason: str) -> None:
        """As a plugin's hook."""
        self._tell_rooms(session, messages.AWAY)

    def session_resumed(self, session: Session) -> None:
        """As a plugin's hook."""
        self._tell_rooms(session, messages.BACK)

    def session_ended(self, session: Session, reason: str) -> None:
        """As a plugin's hook. Its seats are held: a page that is reloaded ends its session, too."""
        self._tell_rooms(session, messages.AWAY)
        self.places.pop(session, None)

    def _deliver(self, session: Session, message: Message) -> None:
        hub, fits = self._hub, getattr(session.peer, "fits", 0)  # not every IPeer has it
        if not fits or len(message.body) <= fits - AROUND_BYTES:
            hub.deliver(message, (session,))
            return
        flags = message.flags & kinds.UNRELIABLE
        for piece in rooms.pieces(
            message.body, message.name == rooms.STATE, max(fits - AROUND_PIECE_BYTES, PIECE_BYTES_MIN)
        ):
            hub.deliver(Message(kinds.PUSH, rooms.PIECE, piece, kinds.RAW, flags), (session,))

    def _tell_rooms(self, session: Session, what: str) -> None:
        for room, place in list(self.places.get(session, {}).items()):
            self._nodes.to_room(place.node, session, room, Message(kinds.PUSH, what))

    def _in(self, session: Session, room: str) -> RoomLocation:
        place = self.places.setdefault(session, {})[room] = RoomLocation(0)
        self._permit(session)
        return place

    def _out(self, session: Session, room: str, left: Message) -> None:
        """What only that room allowed ends with it."""
        places = self.places.get(session, {})
        places.pop(room, None)
        if not places:
            self.places.pop(session, None)
        self._permit(session)
        now = session.identity.permissions
        before = now.in_rooms((room,))
        groups = self._channels.groups
        for name in (*session.subscriptions, *groups.of(session)) if before is not now else ():
            pattern = names.group_parts(name)[1] if name.startswith(names.GROUP_PREFIX) else name
            if before.allows("subscribe", pattern) and not now.allows("subscribe", pattern):
                self._channels.revoke(session, name, errors.Denied(f"the session is not in {room} any more"))
        self._hub.deliver(left, (session,))

    def _permit(self, session: Session) -> None:
        permissions = session.identity.permissions.in_rooms(tuple(self.places.get(session, ())))
        session.identity = attrs.evolve(session.identity, permissions=permissions)


@app.route(rooms.PREFIX)
class RoomProcedures:
    """``$room.…``. The permission ``call`` says which rooms a session may join."""

    def __init__(self, hub: Hub, gateway: RoomGateway, nodes: RoomTransport, classes: RoomTypes) -> None:
        self._hub = hub
        self._gateway = gateway
        self._nodes = nodes
        self._kinds = classes
        self._joining: Counter[Session] = Counter()

    @app.pull
    async def join(self, ctx: app.Context, wish: JoinCriteria) -> Seat:
        """Take a seat."""
        session, most = ctx.session, self._hub.config.rooms.rooms_per_session_max
        pattern = self._check(ctx, wish.room)
        if wish.key and (wish.create or wish.room == pattern):
            raise errors.BadBody("a key is for a room by its name, and creates none")
        if wish.private and (wish.join or not wish.create):
            raise errors.BadBody("private is for creating a room; others join it by name and code")
        if wish.spectator and wish.create:
            raise errors.BadBody("a spectator creates no room")
        if len(self._gateway.places.get(session, ())) + self._joining[session] >= most:
            raise errors.LimitExceeded(f"a session is in at most {most} rooms (rooms.rooms_per_session_max)")
        realm, match = session.realm.name, messages.MatchRequest(wish, session.id, session.user)
        try:
            msgspec.msgpack.encode(wish)
        except OverflowError:
            raise errors.BadBody("whole numbers in properties and info have at most 64 bits") from None
        # Other nodes go on with a join that is cancelled, so it goes on here, too, and counts until it is over.
        seat: Deferred[Seat] = Deferred()

        def over(result: Seat | Failure) -> None:
            self._joining -= Counter((session,))
            if not seat.called:
                seat.callback(result)
            elif isinstance(result, Failure) and not isinstance(result.value, errors.RelayError):
                log.failure("a join that was cancelled", result)

        self._joining[session] += 1
        matching = self._nodes.ask(self._nodes.ranked(f"{realm} {pattern}")[0], realm, match, Seat, MATCH_TURNS)
        Deferred.fromCoroutine(matching).addBoth(over)
        return await seat

    @app.route("list")
    @app.pull
    async def listed(self, ctx: app.Context, room: Name, properties: Properties | None = None) -> list[RoomListing]:
        """The rooms of a class that are not private, the fullest first."""
        if self._check(ctx, room) != room:
            raise errors.BadName(f"a list is of a pattern, such as {self._kinds.of(room).pattern}")
        find = messages.FindRequest(JoinCriteria(room, properties=properties or {}))
        found = await survey(self._nodes, ctx.session.realm.name, find, patient=False)
        listed = {each.room: each for answer in found.values() for each in answer.rooms}
        return sorted(listed.values(), key=lambda each: (-each.players, each.room))[: self._hub.config.rooms.listed_max]

    @app.pull
    async def ask(self, ctx: app.Context, room: Name, name: Name, value: Any = None) -> app.Reply:
        """Ask the room that one is in."""
        self._check_size(ctx)
        session = ctx.session
        place = self._gateway.places.get(session, {}).get(room)
        if place is None:
            raise errors.NotFound(f"this session is not in {room}")
        question = messages.MemberCall(room, session.id, name, msgspec.json.encode(value))
        return app.Reply(await self._nodes.ask(place.node, session.realm.name, question, bytes, 2), kinds.JSON)

    @app.pull
    async def leave(self, ctx: app.Context, room: Name, member: Name) -> None:
        """Give up a seat, if one has it."""
        session = ctx.session
        place = self._gateway.places.get(session, {}).get(room)
        if place is not None:
            leave = messages.LeaveRequest(room, session.id, member)
            await self._nodes.ask(place.node, session.realm.name, leave, type(None), 2)

    def _check(self, ctx: app.Context, room: str) -> str:
        """The pattern of its class."""
        self._check_size(ctx)
        permissions = ctx.session.identity.permissions
        if not permissions.allows("call", room):
            raise permissions.denied("call", f"no permission `call` for the room {room}")
        return self._kinds.of(room).pattern

    def _check_size(self, ctx: app.Context) -> None:
        most = self._hub.config.rooms.request_bytes_max
        if len(ctx.message.body) > most:
            raise errors.LimitExceeded(f"a request to a room has at most {most} bytes (rooms.request_bytes_max)")
