"""The API for game rooms. Subclass ``Room`` to define a game's rules; relay runs one instance per room.

    created ─▶ admit ─▶ joined ─▶ input … step, ``rate`` times a second … ─▶ left ─▶ closed
                          away ⇄ back        the seat is held for ``hold_s``

The diagram shows the order in which relay calls the methods of ``Room``. A step is one update of the game. After each
step, the room's ``state`` is sent to its players and spectators (its members). All methods run in the reactor thread
and must not block. See ``docs/guides/games.md``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, ClassVar, Protocol

import attrs

from relay.wire.rooms import Properties

if TYPE_CHECKING:
    from relay.interfaces import IConnectableNode


@attrs.define(eq=False)
class Member:
    """A player or spectator in a room.

    Attributes:
        id: Identifies the member within the room. It survives reconnects and new sessions.
        user: The user who took the seat. It stays the same if the session later changes its user with ``bind``.
        info: The data that the client sent when it joined.
        away: Whether the member has lost its connection, and its seat is being kept for it.
    """

    id: str
    user: str
    spectator: bool = False
    info: Any = None
    away: bool = False


class Runner(Protocol):
    """The operations that a ``Room`` delegates to the object that runs it."""

    grids: dict[tuple[int, float], Grid]

    def send(self, name: str, value: object, to: Member | None) -> None:
        """Send an event to one member, or to all if ``to`` is None."""

    def kick(self, member: Member) -> None:
        """Remove a member from the room."""

    def close(self) -> None:
        """Close the room."""


class _Interruption:
    """Reads ``Room.interruption`` from the runner. Unlike a property, it yields to a game's attribute of that name."""

    def __get__(self, room: Room | None, owner: type | None = None) -> str:
        runner = getattr(room, "runner", None)  # A game's own test may have none, or a stand-in.
        reported = getattr(runner, "interruption", "")
        # The game's attribute may also come from a mixin that is listed after ``Room``.
        return getattr(super(Room, owner if room is None else room), "interruption", reported)


class Room:
    """Base class for game rooms. Override the callbacks that your game needs.

    relay sets the instance attributes before it calls ``created``. Except for ``pattern``, a room can override the
    settings of its class at any time, as in ``self.seats = 2``.
    """

    pattern: ClassVar[str] = ""
    """The room names that this class serves: one or two segments followed by ``*``, such as ``arena.*``."""
    seats: int = 16
    """The maximum number of players. Lowering it removes nobody."""
    rate: float = 20.0
    """Steps per second."""
    hold_s: float = 30.0
    """Seconds for which a disconnected player's seat is held."""
    empty_s: float = 0.0
    """Seconds for which a room stays open without players."""
    spectators: int = 0
    """The maximum number of spectators."""
    spectator_rate: float = 5.0
    """Updates per second for spectators."""
    changes: bool = True
    """Whether to send only the changes to the state. If False, the whole state is sent every time."""
    twice: bool = True
    """Whether to send each state snapshot twice, 10 ms apart, over UDP and QUIC."""
    # Newer settings come from decorators, because a game may already use any plain name for an attribute of its own.
    _relay_matchmaking_tries: ClassVar[int] = 3
    _relay_rejoin_by_user: ClassVar[bool] = False
    _relay_checkpoint_s: ClassVar[float | None] = None

    name: str
    realm: str
    properties: Properties
    """The properties by which matchmaking selects a room. Initially, those that the room's creator requested."""
    locked: bool = False
    """If True, no more players can join."""
    state: Any
    """The game state, which is a dictionary or a struct.

    Give it a type annotation in your subclass, so that it is restored as that type when the room migrates to another
    node.
    """
    players: dict[str, Member]
    """The players by ID, including disconnected ones."""
    watchers: dict[str, Member]
    """The spectators by ID."""
    interruption: str
    """In ``closed``, why the match was cut short, such as "shutdown". It is "" if the room has called ``close``."""
    node: IConnectableNode
    runner: Runner

    # --- to override ------------------------------------------------------------------------------------------------

    def created(self) -> None:
        """Set up the initial state. Raise ``RelayError`` to reject the creation of the room."""

    def admit(self, member: Member) -> Awaitable[bool | None] | bool | None:
        """Check a player or spectator that wants to join. Raise ``RelayError`` to reject it.

        Returning False rejects it too, and True or None admits it. Any other result is an error.

        It may be ``async def``. While it waits, the seat is reserved and the room runs on.
        """

    def joined(self, player: Member) -> None:
        """Called when a player has joined. If it raises an exception, the player is kicked and the join fails."""

    def away(self, player: Member) -> None:
        """Called when a player loses its connection or stops responding."""

    def back(self, player: Member) -> None:
        """Called when a disconnected player reconnects."""

    def left(self, player: Member, reason: str) -> None:
        """Called when a player's seat is freed. ``reason`` is "left", "kicked" or "expired" (disconnected too long)."""

    if TYPE_CHECKING:  # relay passes the arguments by position, so an override may choose their names.

        def input(self, player: Member, value: Any, /) -> None:
            """Handle a player's latest input."""

    else:

        def input(self, player: Member, value: Any) -> None:
            """Handle a player's latest input. This is called before a step, if the player has sent new input.

            If you give ``value`` a type annotation, input of any other type is rejected with a ``$bad_input`` event.
            """

    def asked(self, member: Member, name: str, value: Any) -> Any:
        """Handle a member's request and return the reply. Use requests for actions that must not be lost.

        A request that does not fit the annotations of ``name`` and ``value`` fails with ``bad_body``. A ``RelayError``
        raised here is sent to the client.
        """
        raise NotImplementedError

    def step(self, tick: int, now: float) -> None:
        """Advance the game by one step. ``tick`` counts from 1, and ``now`` is the room's age in seconds.

        Missed steps are skipped.
        """

    def view(self, member: Member) -> Any:
        """Return the part of the state that ``member`` may see. By default, that is all of it."""
        return self.state

    def closed(self) -> Awaitable[None] | None:
        """Called when the room has closed, but not when it migrates to another node. Store the result here.

        It may be ``async def``, and a stopping node waits for it.
        """

    def save(self) -> Any:
        """Return any extra data that the room needs after it migrates to another node.

        ``state``, the properties, the settings and the members are transferred automatically. With ``checkpointed``,
        this is called for each checkpoint, and the room then runs on.
        """

    def restore(self, saved: Any) -> None:
        """Restore the room after a migration, or from a checkpoint. This is called instead of ``created``.

        ``saved`` is the value that ``save`` returned on the previous node.
        """

    # --- to call ----------------------------------------------------------------------------------------------------

    def send(self, name: str, value: object = None, to: Member | None = None) -> None:
        """Send an event to one member, or to all. Events arrive in order and are not lost while the session lasts."""
        self.runner.send(name, value, to)

    def kick(self, member: Member) -> None:
        """Remove a member from the room."""
        self.runner.kick(member)

    def close(self) -> None:
        """Close the room after sending a final state snapshot."""
        self.runner.close()

    def near[Key, Thing](self, things: Mapping[Key, Thing], x: float, y: float, radius: float) -> dict[Key, Thing]:
        """Return the entries of ``things`` within ``radius`` of a point. Intended for use in ``view``.

        Each value must have ``x`` and ``y`` as keys or attributes. The spatial index is built once and shared by the
        views of all members.
        """
        grids = self.runner.grids
        key = (id(things), radius)
        if key not in grids:
            grids[key] = Grid(things, radius)
        return grids[key].around(x, y)


Room.interruption = _Interruption()  # type: ignore[assignment]  # a descriptor


def checkpointed[RoomClass: type[Room]](*, every_s: float = 5.0) -> Callable[[RoomClass], RoomClass]:
    """Return a class decorator that makes a game's rooms survive a stop or a crash of their node.

    Each room is saved every ``every_s`` seconds, which may be from 0.5 to 60, and goes back to that checkpoint after a
    crash. Its ``closed`` runs at least once, so it must be safe to repeat. Subclasses inherit the decorator.
    """

    def decorate(room_class: RoomClass) -> RoomClass:
        room_class._relay_checkpoint_s = every_s
        return room_class

    return decorate


def matchmaking[RoomClass: type[Room]](
    *, tries: int = 3, rejoin_by_user: bool = False
) -> Callable[[RoomClass], RoomClass]:
    """Return a class decorator that sets how a join finds its seat. Subclasses inherit the decorator.

    Args:
        tries: How many rooms a join tries, from 1 to 100, before it creates one. ``admit`` raises ``Full`` to pass
            it on.
        rejoin_by_user: Whether an authenticated user who joins without a key regains their own seat, if its player
            is away. In a class with checkpoints, each such user's join by pattern then reads the class's checkpoints.
    """

    def decorate(room_class: RoomClass) -> RoomClass:
        room_class._relay_matchmaking_tries = tries
        room_class._relay_rejoin_by_user = rejoin_by_user
        return room_class

    return decorate


def state_converter[Method: Callable[..., Any]](method: Method) -> Method:
    """Mark the method that adapts a state that another release of your game may have saved.

    It gets the state as JSON values, and returns it. The result is validated against the annotation of the room's
    state, and then ``restore`` is called. A class can have one such method, which subclasses may override.
    """
    vars(method)["_relay_state_converter"] = True
    return method


def backend_method[Method: Callable[..., Any]](method: Method) -> Method:
    """Mark a room's method as one that back ends and plugins may call, with the operation ``room.call``.

    Its arguments are passed by name, and checked against their annotations. It must not wait. Players cannot call it.
    """
    vars(method)["_relay_backend_method"] = True
    return method


class Grid:
    """A spatial index with square cells of width ``radius``, so that a search needs to check only nine cells."""

    def __init__(self, things: Mapping[Any, Any], radius: float) -> None:
        self._things = things  # the reference also stops another object from reusing its id()
        self._radius = radius
        width = self._width = radius or 1  # Cells of any width will do for finding what is exactly at a point.
        self._cells: defaultdict[tuple[float, float], list[tuple[float, float, Any]]] = defaultdict(list)
        for key, thing in things.items():
            x, y = (thing["x"], thing["y"]) if isinstance(thing, dict) else (thing.x, thing.y)
            self._cells[x // width, y // width].append((x, y, key))

    def around(self, x: float, y: float) -> dict[Any, Any]:
        """Return the entries within ``radius`` of the point (x, y)."""
        column = x // self._width
        row = y // self._width
        radius_squared = self._radius * self._radius

        nearby: dict[Any, Any] = {}
        for cell_column in (column - 1, column, column + 1):
            for cell_row in (row - 1, row, row + 1):
                cell = self._cells.get((cell_column, cell_row))
                if cell is None:
                    continue
                for thing_x, thing_y, key in cell:
                    dx = thing_x - x
                    dy = thing_y - y
                    if dx * dx + dy * dy <= radius_squared:
                        nearby[key] = self._things[key]
        return nearby
