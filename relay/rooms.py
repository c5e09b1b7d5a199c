"""Rooms, for application code: a class says the rules of a game, relay runs one object of it for each room.

    created ─▶ admit ─▶ joined ─▶ input … step, ``rate`` times a second … ─▶ left ─▶ closed
                          away ⇄ back        the seat is held for ``hold_s``

After each step ``state`` goes to the members. All methods run in the node's thread and must not wait. See
``docs/rooms.md``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, TypeVar

import attrs

from relay.wire.rooms import Properties

if TYPE_CHECKING:
    from relay.interfaces import INode

Key = TypeVar("Key")
Thing = TypeVar("Thing")


@attrs.define(eq=False)
class Member:
    """A player or a spectator. ``id`` is its own in this room, and stays over lost connections and new sessions.
    ``info``: what its client said when it joined."""

    id: str
    user: str
    spectator: bool = False
    info: Any = None
    away: bool = False


class Runner(Protocol):
    """What runs a room."""

    grids: dict[tuple[int, float], Grid]

    def send(self, name: str, value: object, to: Member | None) -> None:
        """As ``Room``."""

    def kick(self, member: Member) -> None:
        """As ``Room``."""

    def close(self) -> None:
        """As ``Room``."""


class Room:
    """Derive from this, and override what the game needs. relay sets the attributes below before ``created``."""

    pattern: ClassVar[str] = ""
    """The names of its rooms, with one ``*`` as the last segment: ``arena.*``."""
    seats: ClassVar[int] = 16
    rate: ClassVar[float] = 20.0
    """Steps a second."""
    hold_s: ClassVar[float] = 30.0
    """How long the seat of a player is held whose connection is lost."""
    empty_s: ClassVar[float] = 0.0
    """How long a room goes on without players."""
    spectators: ClassVar[int] = 0
    spectator_rate: ClassVar[float] = 5.0
    changes: ClassVar[bool] = True
    """Send what has changed; False: always the whole state."""
    twice: ClassVar[bool] = True
    """Send each picture twice to players whose transport may lose it."""

    name: str
    realm: str
    properties: Properties
    """What matchmaking compares: at first those that its creator wished for."""
    locked: bool = False
    """No further players come in."""
    state: Any
    """A dictionary or a struct. With an annotation in the subclass it has that type after a move, too."""
    players: dict[str, Member]
    """By id, with those who are away."""
    watchers: dict[str, Member]
    """The spectators."""
    node: INode
    runner: Runner

    # --- to override ------------------------------------------------------------------------------------------------

    def created(self) -> None:
        """Make the first state. A ``RelayError`` refuses the room."""

    def admit(self, member: Member) -> None:
        """A player or spectator wants to come in. A ``RelayError`` refuses it."""

    def joined(self, player: Member) -> None:
        """A player has come in."""

    def away(self, player: Member) -> None:
        """Its connection is lost."""

    def back(self, player: Member) -> None:
        """It is connected again."""

    def left(self, player: Member, reason: str) -> None:
        """Its seat is free: it has ``left``, was ``kicked``, or was away until the seat ``expired``."""

    def input(self, player: Member, value: Any) -> None:
        """Before a step: the newest input of a player, if there is a new one. One of another type is refused."""

    def asked(self, member: Member, name: str, value: Any) -> Any:
        """The answer to a member's question, for what must not be lost. A ``RelayError`` reaches the client."""
        raise NotImplementedError

    def step(self, tick: int, now: float) -> None:
        """Move the world. ``tick`` counts from 1; ``now``: seconds since the room was created."""

    def view(self, member: Member) -> Any:
        """What ``member`` may see of the state."""
        return self.state

    def closed(self) -> None:
        """The room has ended. Not called when it moves."""

    def save(self) -> Any:
        """What the room needs beside ``state``, properties and members to go on at another node."""

    def restore(self, saved: Any) -> None:
        """There, instead of ``created``."""

    # --- to call ----------------------------------------------------------------------------------------------------

    def send(self, name: str, value: object = None, to: Member | None = None) -> None:
        """An event for one member, or for all. It arrives in order, and is not lost while the session lasts."""
        self.runner.send(name, value, to)

    def kick(self, member: Member) -> None:
        """Take a member's seat."""
        self.runner.kick(member)

    def close(self) -> None:
        """End the room, after a last picture."""
        self.runner.close()

    def near(self, things: Mapping[Key, Thing], x: float, y: float, radius: float) -> dict[Key, Thing]:
        """For ``view``: those of ``things`` within ``radius`` of a place. Each has ``x`` and ``y``, as keys or as
        attributes. They are sorted into cells once for all members."""
        grids, key = self.runner.grids, (id(things), radius)
        if key not in grids:
            grids[key] = Grid(things, radius)
        return grids[key].around(x, y)


class Grid:
    """``things`` in square cells as wide as ``radius``, so that nine of them hold all that is near a place."""

    def __init__(self, things: Mapping[Any, Any], radius: float) -> None:
        self._things = things  # kept, so that no other object gets its id
        self._radius = radius
        self._cells: defaultdict[tuple[float, float], list[tuple[float, float, Any]]] = defaultdict(list)
        for key, thing in things.items():
            x, y = (thing["x"], thing["y"]) if isinstance(thing, dict) else (thing.x, thing.y)
            self._cells[x // radius, y // radius].append((x, y, key))

    def around(self, x: float, y: float) -> dict[Any, Any]:
        """See ``Room.near``."""
        column, row, square = x // self._radius, y // self._radius, self._radius**2
        return {
            key: self._things[key]
            for across in (column - 1, column, column + 1)
            for down in (row - 1, row, row + 1)
            for its_x, its_y, key in self._cells.get((across, down), ())
            if (its_x - x) ** 2 + (its_y - y) ** 2 <= square
        }
