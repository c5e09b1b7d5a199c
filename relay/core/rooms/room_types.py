"""Validates the application's ``Room`` subclasses, and looks them up by room name."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable
from typing import Any, Final, get_type_hints

import msgspec

from relay import errors
from relay.rooms import Room

RATE_MIN: Final = 0.1
RATE_MAX: Final = 200.0
CALLED: Final = (
    "created", "admit", "joined", "away", "back", "left", "input", "asked", "step", "view", "closed", "save", "restore",
)  # fmt: skip

# Room names replace ``{room}`` in permission patterns, so they must not contain special characters.
_WORD: Final = r"[A-Za-z0-9_-]{1,64}"
_PATTERN: Final = re.compile(rf"(?:{_WORD}\.){{1,2}}\*")
_LAST: Final = re.compile(_WORD)


class RoomType:
    """A validated ``Room`` subclass. Raises ``ConfigError`` if the class is invalid.

    Attributes:
        input: The annotated type of player input.
        state: The annotated type of the state.
    """

    def __init__(self, made: Any) -> None:
        if not (isinstance(made, type) and issubclass(made, Room)):
            raise errors.ConfigError(f"rooms.classes: {made!r} is not a subclass of relay.rooms.Room")
        self.made: type[Room] = made
        self.pattern = made.pattern
        self.views = made.view is not Room.view
        self.answers = made.asked is not Room.asked
        problem = _problem(made)
        if problem:
            raise errors.ConfigError(f"the room {made.__name__}: {problem}")
        try:
            parameter = list(inspect.signature(made.input).parameters)[2]
            self.input = get_type_hints(made.input, include_extras=True).get(parameter, Any)
            own = next(each for each in made.__mro__ if "state" in inspect.get_annotations(each))
            written = inspect.get_annotations(own)["state"]
            holder = type("Holder", (), {"__annotations__": {"state": written}, "__module__": own.__module__})
            self.state = get_type_hints(holder)["state"]
            for each in (self.input, self.state):
                msgspec.inspect.type_info(each)
        except (NameError, TypeError, IndexError) as error:
            raise errors.ConfigError(f"the room {made.__name__}: the types of `input` and `state`: {error}") from None


class RoomTypes:
    """A node's room classes by pattern. Raises ``ConfigError`` if one is invalid or two share a pattern."""

    def __init__(self, classes: Iterable[object]) -> None:
        self.by_pattern: dict[str, RoomType] = {}
        for kind in map(RoomType, classes):
            if self.by_pattern.setdefault(kind.pattern, kind) is not kind:
                raise errors.ConfigError(f"rooms.classes: two classes have the pattern {kind.pattern}")

    def of(self, room: str) -> RoomType:
        """Return the class for a room name or pattern. Raises ``NotFound`` or ``BadName``."""
        begin, _, last = room.rpartition(".")
        kind = self.by_pattern.get(begin + ".*")
        if kind is None:
            raise errors.NotFound(f"no room class matches {room!r}; the patterns are {', '.join(self.by_pattern)}")
        if last != "*" and not _LAST.fullmatch(last):
            raise errors.BadName("the last segment of a room's name must have 1 to 64 letters, digits, _ and -")
        return kind


def _problem(made: type[Room]) -> str:
    if not _PATTERN.fullmatch(made.pattern):
        return f"pattern must be one or two segments and a final *, such as arena.*, not {made.pattern!r}"
    for name in ("rate", "spectator_rate"):
        if not RATE_MIN <= getattr(made, name) <= RATE_MAX:
            return f"{name} must be from {RATE_MIN:g} to {RATE_MAX:g} a second, not {getattr(made, name)!r}"
    if made.seats < 1 or min(made.spectators, made.hold_s, made.empty_s) < 0:
        return "seats must be at least 1; spectators, hold_s and empty_s must not be negative"
    for name in CALLED:
        if inspect.iscoroutinefunction(getattr(made, name)):
            return f"{name} must not wait: write def, not async def"
    return ""
