"""Reads a room's settings, such as ``seats`` and ``rate``, from the instance or else from its class."""

from __future__ import annotations

import math
from operator import attrgetter
from typing import Any, Final, NamedTuple

from relay.rooms import Room

RATE_MIN: Final = 0.1
RATE_MAX: Final = 200.0


class RoomSettings(NamedTuple):
    """The effective settings of one room. ``Room`` describes them."""

    seats: int
    spectators: int
    rate: float
    spectator_rate: float
    hold_s: float
    empty_s: float
    changes: bool
    twice: bool


class Constraint(NamedTuple):
    """The values that a setting accepts."""

    description: str
    types: tuple[type, ...]
    minimum: float = 0
    maximum: float = math.inf

    def accepts(self, value: Any) -> bool:
        """Return whether ``value`` is valid for the setting."""
        return type(value) in self.types and self.minimum <= value <= self.maximum


_RATE: Final = Constraint(f"a number from {RATE_MIN:g} to {RATE_MAX:g}", (int, float), RATE_MIN, RATE_MAX)
_DURATION: Final = Constraint("a number that is not negative", (int, float))
_FLAG: Final = Constraint("True or False", (bool,))
CONSTRAINTS: Final = {
    "seats": Constraint("a positive integer", (int,), minimum=1),
    "spectators": Constraint("an integer that is not negative", (int,)),
    "rate": _RATE,
    "spectator_rate": _RATE,
    "hold_s": _DURATION,
    "empty_s": _DURATION,
    "changes": _FLAG,
    "twice": _FLAG,
}
_POSITIONS: Final = {name: position for position, name in enumerate(RoomSettings._fields)}
_get_settings: Final = attrgetter(*RoomSettings._fields)


def instance_settings(room: Room) -> dict[str, Any]:
    """Return the valid settings that a room has assigned to itself.

    An invalid value is not an error. A game may use one of the names for
    its own data, as in ``self.changes = []``.
    """
    attributes = vars(room)
    names = CONSTRAINTS.keys() & attributes.keys()
    return {name: attributes[name] for name in names if CONSTRAINTS[name].accepts(attributes[name])}


def effective_settings(room: Room) -> RoomSettings:
    """Return the settings of the room's class, overridden by those of the instance."""
    values = list(_get_settings(type(room)))
    attributes = vars(room)
    for name in _POSITIONS.keys() & attributes.keys():
        if CONSTRAINTS[name].accepts(attributes[name]):
            values[_POSITIONS[name]] = attributes[name]
    return RoomSettings._make(values)
