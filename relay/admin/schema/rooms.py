"""Schema of the ``room.*`` operations, which create, list, call, close and test game rooms."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from msgspec import structs

from relay.admin.schema.base import (
    NODE,
    NODE_FILTER_FIELD,
    PAGE_DEFAULT,
    InRealm,
    InRealmFromNodes,
    Operation,
    Pages,
    Reply,
    Request,
    after_field,
    field,
    limit_field,
    name,
    pattern,
)


class CreateRoomRequest(Request, frozen=True, kw_only=True):
    """Request to create a room that has no players yet."""

    room: Annotated[str, pattern(1, "the room's name, or the pattern of its class for a random name", required=True)]
    properties: Annotated[dict[str, Any], field(2, "properties for matchmaking: strings, numbers or Booleans")] = {}
    private: Annotated[bool, field(3, "players need the room's name and code, and cannot list it")] = False
    wait_s: Annotated[float, field(4, "seconds for which the room waits for its first player", ge=1, le=86_400)] = 60.0

    def redacted(self) -> CreateRoomRequest:
        """Omit the properties, which are the application's data."""
        return structs.replace(self, properties={})


class CreateRoomResponse(InRealm, frozen=True, kw_only=True):
    """What players need to join a new room."""

    room: Annotated[str, field(1, "name of the room")]
    code: Annotated[str, field(2, "access code; empty unless the room is private")]


class ListRoomsRequest(Request, frozen=True, kw_only=True):
    """Request for a page of rooms, including private ones."""

    pattern: Annotated[str, pattern(1, "only rooms that match this name or pattern")] = ""
    search: Annotated[str, field(2, "only names that contain this; case does not matter")] = ""
    order: Annotated[Literal["name", "players"], field(3, "sort by name, or by most players")] = "name"
    limit: Annotated[int, limit_field(4)] = PAGE_DEFAULT
    after: Annotated[str, after_field(5)] = ""
    node: Annotated[str, NODE_FILTER_FIELD] = ""


class RoomSummary(Reply, frozen=True, kw_only=True):
    """A room that is running, or that has been set aside and has no free seats."""

    room: Annotated[str, field(1, "name of the room")]
    players: Annotated[int, field(2, "players, including disconnected ones")]
    seats: Annotated[int, field(3, "maximum number of players")]
    spectators: Annotated[int, field(4, "number of spectators")]
    locked: Annotated[bool, field(5, "the room admits no more players")]
    private: Annotated[bool, field(6, "joining needs the room's code")]
    rate: Annotated[float, field(7, "steps per second")]
    created_at_ms: Annotated[int, field(8, "when the room was created, Unix time in ms")]
    properties: Annotated[dict[str, Any], field(9, "properties for matchmaking")]
    set_aside: Annotated[str, field(10, "why it does not run: `crashes` or `unrestorable`; empty if it runs")] = ""
    node: Annotated[str, NODE] = ""


class ListRoomsResponse(InRealmFromNodes, frozen=True, kw_only=True):
    """A page of rooms."""

    rooms: Annotated[tuple[RoomSummary, ...], field(1, "in the requested order", "all")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""


class ReloadRoomRequest(Request, frozen=True, kw_only=True):
    """Request to replace a room with a restored copy. The room loses whatever it would lose in a migration."""

    room: Annotated[str, name(1, "name of the room", required=True)]


class ReloadRoomResponse(InRealmFromNodes, frozen=True, kw_only=True):
    """The result of saving and restoring a room."""

    problems: Annotated[tuple[str, ...], field(1, "what was lost or changed, or why the room cannot migrate", "all")]


class CallRoomRequest(Request, frozen=True, kw_only=True):
    """Request to call a method of a running room."""

    room: Annotated[str, name(1, "name of the room", required=True)]
    method: Annotated[str, name(2, "a method that the room's class marks with `@backend_method`", required=True)]
    arguments: Annotated[dict[str, Any], field(3, "the method's arguments by name, as JSON values")] = {}

    def redacted(self) -> CallRoomRequest:
        """Omit the arguments, which are the application's data."""
        return structs.replace(self, arguments={})


class CallRoomResponse(InRealm, frozen=True, kw_only=True):
    """The result of a room's method."""

    result: Annotated[Any, field(1, "the JSON value that the method returned")]


class CloseRoomRequest(Request, frozen=True, kw_only=True):
    """Request to end a match. The room and its members see the interruption `operator`."""

    room: Annotated[str, name(1, "name of the room", required=True)]


class CloseRoomResponse(InRealm, frozen=True, kw_only=True):
    """Confirms that a room has closed. Its `closed` method may still be running."""

    room: Annotated[str, field(1, "name of the room")]


CREATE_ROOM: Final = Operation(
    name="room.create",
    about="Create a game room for players to join.",
    request=CreateRoomRequest,
    reply=CreateRoomResponse,
    permission="publish",
    is_idempotent=False,
)
LIST_ROOMS: Final = Operation(
    name="room.list",
    about="List game rooms with their players and properties.",
    request=ListRoomsRequest,
    reply=ListRoomsResponse,
    permission="read",
    is_idempotent=True,
    nodes="all",
    pages=Pages(rows_field="rooms", rank_columns={"players": "players"}),
)
RELOAD_ROOM: Final = Operation(
    name="room.reload",
    about="Save and restore a room in place to test a migration, or resume one that is set aside.",
    request=ReloadRoomRequest,
    reply=ReloadRoomResponse,
    permission="operate",
    is_idempotent=False,
    nodes="all",
)
CALL_ROOM: Final = Operation(
    name="room.call",
    about="Call a marked method of a game room, and return its result.",
    request=CallRoomRequest,
    reply=CallRoomResponse,
    permission="publish",
    is_idempotent=False,
)
CLOSE_ROOM: Final = Operation(
    name="room.close",
    about="Close a game room, which ends its match.",
    request=CloseRoomRequest,
    reply=CloseRoomResponse,
    permission="operate",
    is_idempotent=False,
)
