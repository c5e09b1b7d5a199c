"""Reads a room's settings, such as ``seats`` and ``rate``, from the instance or else from its class.

Versions before 0.4 read only the class, so a game may keep its own data under one of these names. ``why_ignored``
recognizes the attributes that are unlikely to be meant as settings.
"""

from __future__ import annotations

import dis
import inspect
import math
from functools import lru_cache
from itertools import pairwise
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

_get_settings: Final = attrgetter(*RoomSettings._fields)


def instance_settings(room: Room) -> dict[str, Any]:
    """Return the settings that a room has assigned to itself."""
    attributes = vars(room)
    names = CONSTRAINTS.keys() & attributes.keys()
    return {name: attributes[name] for name in names if not why_ignored(room, name)}


def why_ignored(room: Room, name: str) -> str:
    """Return why an instance attribute does not override the setting ``name``, or "" if it does."""
    value = vars(room)[name]
    if not CONSTRAINTS[name].accepts(value):
        return f"is not {CONSTRAINTS[name].description}"
    if name == "seats" and _decrements_seats(type(room).joined):
        return "is counted down in joined()"
    if name == "rate" and value < 1 and not is_declared(type(room), name):
        return "is below 1 in a class that does not declare `rate`"
    return ""


def is_declared(room_class: type[Room], name: str) -> bool:
    """Return whether the game's own classes set ``name``, which shows that it is known to be a setting."""
    return any(name in vars(base) for base in room_class.__mro__ if base is not Room)


@lru_cache(maxsize=256)
def _decrements_seats(method: Any) -> bool:
    """Return whether ``method`` applies ``-=`` to the attribute ``seats``.

    The value cannot tell: with three seats, ``self.seats -= 1`` and ``self.seats = 2`` give the same one.
    """
    function = inspect.unwrap(method)
    if not inspect.isfunction(function):
        return False
    instructions = (each for each in dis.get_instructions(function) if each.opname != "SWAP")
    return any(
        first.argrepr == "-=" and (second.opname, second.argval) == ("STORE_ATTR", "seats")
        for first, second in pairwise(instructions)
    )


def effective_settings(room: Room) -> RoomSettings:
    """Return the settings of the room's class, overridden by those of the instance."""
    settings = RoomSettings(*_get_settings(type(room)))
    overrides = instance_settings(room)
    return settings._replace(**overrides) if overrides else settings
