"""Admin operations that create, list, call, close and reload game rooms."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from relay import errors
from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.pagination import keys_to_scan, name_filter, select_page
from relay.admin.schema import rooms as schema
from relay.core.authorization import is_allowed, require
from relay.core.rooms.messages import BackendCall, CloseRequest
from relay.wire.rooms import JoinCriteria, Properties
from relay.wire.size_limits import describe_fault

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.rooms.checkpoints.set_aside import StoredRoom
    from relay.core.rooms.manager import RoomManager
    from relay.core.rooms.runner import RoomRunner


class RoomOperations:
    """Handles the ``room.*`` operations. ``manager`` is None on a node that has no room classes."""

    def __init__(self, dispatcher: AdminDispatcher, hub: Hub, manager: RoomManager | None) -> None:
        self._hub = hub
        self._manager = manager
        dispatcher.register(schema.CREATE_ROOM, self._create)
        dispatcher.register(schema.LIST_ROOMS, self._list)
        dispatcher.register(schema.RELOAD_ROOM, self._reload)
        dispatcher.register(schema.CALL_ROOM, self._call)
        dispatcher.register(schema.CLOSE_ROOM, self._close)

    async def _create(self, request: schema.CreateRoomRequest, caller: Caller) -> schema.CreateRoomResponse:
        require(caller.name_permissions, "call", "room", request.room)
        properties = self._validate_properties(request.properties)
        criteria = JoinCriteria(request.room, join=False, create=True, properties=properties, private=request.private)
        access = await self._require_manager().create_empty_room(caller.realm, criteria, request.wait_s)
        return schema.CreateRoomResponse(room=access.room, code=access.code)

    async def _list(self, request: schema.ListRoomsRequest, caller: Caller) -> schema.ListRoomsResponse:
        if self._manager is None:
            return schema.ListRoomsResponse(rooms=())

        realm = caller.realm
        runners = {runner.name: runner for runner in self._manager.host.runners.values() if runner.realm == realm}
        checkpoints = self._manager.checkpoints
        stored = {} if checkpoints is None else checkpoints.set_aside.describe(realm)
        matches = name_filter(request.pattern, request.search)

        def is_listed(name: str) -> bool:
            return matches(name) and is_allowed(caller.name_permissions, "call", "room", name)

        def count_players(name: str) -> int:
            return len(runners[name].room.players) if name in runners else stored[name].players

        def summarize(name: str) -> schema.RoomSummary:
            return self._summarize(runners[name]) if name in runners else _summarize_stored(name, stored[name])

        names, next_cursor = await select_page(
            self._hub.clock,
            keys_to_scan(stored | runners, request.pattern, caller.only_rows),
            is_listed,
            request.after,
            request.limit,
            rank=count_players if request.order == "players" else None,
        )
        return schema.ListRoomsResponse(rooms=tuple(map(summarize, names)), next=next_cursor)

    async def _reload(self, request: schema.ReloadRoomRequest, caller: Caller) -> schema.ReloadRoomResponse:
        require(caller.name_permissions, "call", "room", request.room)
        problems = await self._require_manager().reload(caller.realm, request.room)
        return schema.ReloadRoomResponse(problems=tuple(problems))

    async def _call(self, request: schema.CallRoomRequest, caller: Caller) -> schema.CallRoomResponse:
        require(caller.name_permissions, "call", "room", request.room)
        call = BackendCall(request.room, request.method, self._encode_arguments(request.arguments))
        result = await self._require_manager().send_backend_request(caller.realm, call)
        return schema.CallRoomResponse(result=msgspec.json.decode(result))

    async def _close(self, request: schema.CloseRoomRequest, caller: Caller) -> schema.CloseRoomResponse:
        require(caller.name_permissions, "call", "room", request.room)
        await self._require_manager().send_backend_request(caller.realm, CloseRequest(request.room))
        return schema.CloseRoomResponse(room=request.room)

    def _encode_arguments(self, arguments: dict[str, Any]) -> bytes:
        bytes_max = self._hub.config.rooms.request_bytes_max
        try:
            encoded = msgspec.json.encode(arguments)
        except (TypeError, ValueError, RecursionError) as error:
            raise errors.BadBody(f"arguments must be JSON values: {describe_fault(error)}") from None
        if len(encoded) > bytes_max:
            raise errors.LimitExceeded(f"arguments may have at most {bytes_max} bytes (rooms.request_bytes_max)")
        return encoded

    def _require_manager(self) -> RoomManager:
        if self._manager is None:
            raise errors.NotFound("this node has no room classes; list them in rooms.classes")
        return self._manager

    def _validate_properties(self, values: dict[str, Any]) -> Properties:
        """Apply the same rules as to a client's properties. From gRPC, the values arrive as undecoded JSON."""
        bytes_max = self._hub.config.rooms.request_bytes_max
        try:
            properties = msgspec.json.decode(msgspec.json.encode(values), type=Properties)
            size = len(msgspec.msgpack.encode(properties))
        except (msgspec.ValidationError, TypeError, OverflowError, RecursionError) as error:
            raise errors.BadBody(
                f"properties must be strings, 64-bit numbers, Booleans or null: {describe_fault(error)}"
            ) from None
        if size > bytes_max:
            raise errors.LimitExceeded(f"properties may have at most {bytes_max} bytes (rooms.request_bytes_max)")
        return properties

    def _summarize(self, runner: RoomRunner) -> schema.RoomSummary:
        room = runner.room
        settings = runner.settings
        age_s = self._hub.clock.seconds() - runner.started_at
        return schema.RoomSummary(
            room=runner.name,
            players=len(room.players),
            seats=settings.seats,
            spectators=len(room.watchers),
            locked=bool(room.locked),
            private=bool(runner.code),
            rate=float(settings.rate),
            created_at_ms=round((self._hub.unix_time() - age_s) * 1000),
            properties=dict(room.properties),
        )


def _summarize_stored(name: str, room: StoredRoom) -> schema.RoomSummary:
    return schema.RoomSummary(
        room=name,
        players=room.players,
        seats=room.players,
        spectators=room.spectators,
        locked=room.is_locked,
        private=room.is_private,
        rate=0.0,
        created_at_ms=round(room.created_at * 1000),
        properties=dict(room.properties),
        set_aside=room.cause,
    )
