"""Validates the application's ``Room`` subclasses, and looks them up by room name."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final, get_type_hints

import msgspec

from relay import errors
from relay.core.rooms.backend_methods import find_backend_methods
from relay.core.rooms.request_types import RequestTypes
from relay.core.rooms.settings import RATE_MAX, RATE_MIN
from relay.rooms import Room
from relay.wire.bodies import convert_value
from relay.wire.typed.costly_bodies import trusted_values
from relay.wire.typed.pydantic_bodies import find_validator, is_model_class
from relay.wire.typed.results.converter import ResultConverter
from relay.wire.typed.type_hints import parts_of
from relay.wire.typed.unenforced import parameter_gaps, refuse_gaps, result_gaps
from relay.wire.typed.value_differences import is_secret_class

SYNCHRONOUS_CALLBACKS: Final = (
    "created",
    "joined",
    "away",
    "back",
    "left",
    "input",
    "asked",
    "step",
    "view",
    "save",
    "restore",
)

MATCHMAKING_TRIES_MAX: Final = 100
CHECKPOINT_S_MIN: Final = 0.5
CHECKPOINT_S_MAX: Final = 60.0

# Room names replace ``{room}`` in permission patterns, so they must not contain special characters.
_SEGMENT: Final = r"[A-Za-z0-9_-]{1,64}"
_PATTERN: Final = re.compile(rf"(?:{_SEGMENT}\.){{1,2}}\*")
GENERATED_MARK: Final = "~"
"""Precedes the random part of a name. Nobody can create a room with it, so a generated name is never reused."""
_LAST_SEGMENT: Final = re.compile(rf"{_SEGMENT}|(?:{_SEGMENT})?{GENERATED_MARK}{_SEGMENT}")


class RoomType:
    """A validated ``Room`` subclass. Raises ``ConfigError`` if the class is invalid.

    Attributes:
        checkpoint_s: The interval between checkpoints, or 0 if the class has none.
        state_converter: The name of the method with ``@state_converter``, or "".
        input: The annotated type of player input.
        state: The annotated type of the state.
        state_models: The outermost pydantic models and secrets in that type.
        requests: Applies the annotations of the parameters of ``asked``.
        replies: Applies the return annotation of ``asked``.
        views: Applies that of ``view``, or the annotation of the state if the members see all of it.
        parameters: The parameters that players or back ends fill and relay checks, each with its method's name.
    """

    def __init__(self, room_class: Any) -> None:
        if not (isinstance(room_class, type) and issubclass(room_class, Room)):
            raise errors.ConfigError(f"rooms.classes: {room_class!r} is not a subclass of relay.rooms.Room")
        self.room_class: type[Room] = room_class
        self.pattern = room_class.pattern
        self.checkpoint_s = room_class._relay_checkpoint_s or 0.0
        self.has_views = room_class.view is not Room.view
        self.handles_requests = room_class.asked is not Room.asked
        self.has_async_admit = inspect.iscoroutinefunction(room_class.admit)
        problem = _find_problem(room_class)
        if problem:
            raise errors.ConfigError(f"the room {room_class.__name__}: {problem}")
        self.matchmaking_tries = room_class._relay_matchmaking_tries
        self.rejoin_by_user = room_class._relay_rejoin_by_user
        self.state_converter = _find_state_converter(room_class)

        try:
            parameter = list(inspect.signature(room_class.input).parameters.values())[2]
            self.input = get_type_hints(room_class.input, include_extras=True).get(parameter.name, Any)

            declaring_class = next(base for base in room_class.__mro__ if "state" in inspect.get_annotations(base))
            annotation = inspect.get_annotations(declaring_class)["state"]
            holder = type(
                "Holder", (), {"__annotations__": {"state": annotation}, "__module__": declaring_class.__module__}
            )
            self.state = get_type_hints(holder)["state"]
            for type_ in (self.input, self.state):
                if find_validator(type_) is None:
                    msgspec.inspect.type_info(type_)
        except (NameError, TypeError, IndexError) as error:
            raise errors.ConfigError(
                f"the room {room_class.__name__}: the types of `input` and `state`: {error}"
            ) from None
        self.state_models: frozenset[type] = frozenset(
            part for part in parts_of(self.state) if is_model_class(part) or is_secret_class(part)
        )

        self.requests = RequestTypes(room_class)
        self.backend_methods = find_backend_methods(room_class)
        self.replies = ResultConverter.for_handler(room_class.asked)
        if self.has_views:
            self.views = ResultConverter.for_handler(room_class.view)
        else:
            shown_state = get_type_hints(holder, include_extras=True)["state"]
            where = f"{room_class.__qualname__}.state"
            self.views = ResultConverter(shown_state)
            self.views.gaps += (f"{where}: {gap}" for gap in result_gaps(shown_state))

        by_method = [
            ("input", [parameter.replace(annotation=self.input)]),
            ("asked", [*self.requests.checked.values()]),
        ]
        by_method += ((name, [*method.parameters.values()]) for name, method in self.backend_methods.items())
        self.parameters = [(f"{room_class.__qualname__}.{name}", each) for name, listed in by_method for each in listed]

        converters = [self.replies, self.views, *(method.results for method in self.backend_methods.values())]
        gaps = {gap for converter in converters for gap in converter.gaps}
        gaps.update(f"{where}: {gap}" for where, each in self.parameters for gap in parameter_gaps(each))
        refuse_gaps(sorted(gaps))

    def convert_state(self, json_state: Any) -> Any:
        """Convert a state from JSON values to its annotated type. Raises ``msgspec.ValidationError``."""
        with trusted_values():
            return convert_value(json_state, self.state, str_keys=True)


class RoomTypes:
    """A node's room classes by pattern. Raises ``ConfigError`` if one is invalid or two share a pattern."""

    def __init__(self, classes: Iterable[object]) -> None:
        self.by_pattern: dict[str, RoomType] = {}
        for room_class in classes:
            room_type = RoomType(room_class)
            if self.by_pattern.setdefault(room_type.pattern, room_type) is not room_type:
                raise errors.ConfigError(f"rooms.classes: two classes have the pattern {room_type.pattern}")

    def parameter_types(self) -> Iterator[tuple[str, Any]]:
        """Yield the method's name and the annotation for each parameter that players or back ends fill."""
        for room_type in self.by_pattern.values():
            for where, parameter in room_type.parameters:
                yield where, parameter.annotation

    def is_checkpointed(self, room: str) -> bool:
        """Return whether a room's name belongs to a class that has checkpoints."""
        room_type = self.by_pattern.get(room.rpartition(".")[0] + ".*")
        return room_type is not None and bool(room_type.checkpoint_s)

    def of(self, room: str) -> RoomType:
        """Return the class for a room name or pattern. Raises ``NotFound`` or ``BadName``."""
        prefix, _, last = room.rpartition(".")
        room_type = self.by_pattern.get(prefix + ".*")
        if room_type is None:
            raise errors.NotFound(f"no room class matches {room!r}; the patterns are {', '.join(self.by_pattern)}")
        if last != "*" and not _LAST_SEGMENT.fullmatch(last):
            raise errors.BadName("the last segment of a room's name must have 1 to 64 letters, digits, _ and -")
        return room_type


def _find_state_converter(room_class: type[Room]) -> str:
    """Return the name of the method that the class or one of its bases has marked, or "". Raises ``ConfigError``."""
    names = {
        name
        for base in room_class.__mro__
        for name, member in vars(base).items()
        if inspect.getattr_static(member, "_relay_state_converter", False)
    }
    if not names:
        return ""

    where = f"the room {room_class.__name__}"
    if len(names) > 1:
        raise errors.ConfigError(f"{where}: only one of {', '.join(sorted(names))} may have @state_converter")
    (name,) = names
    if inspect.iscoroutinefunction(getattr(room_class, name)):
        raise errors.ConfigError(f"{where}: @state_converter {name} must not wait: write def, not async def")
    return name


def _find_problem(room_class: type[Room]) -> str:
    if not _PATTERN.fullmatch(room_class.pattern):
        return f"pattern must be one or two segments and a final *, such as arena.*, not {room_class.pattern!r}"
    for name in ("rate", "spectator_rate"):
        if not RATE_MIN <= getattr(room_class, name) <= RATE_MAX:
            return f"{name} must be from {RATE_MIN:g} to {RATE_MAX:g} a second, not {getattr(room_class, name)!r}"
    if room_class.seats < 1 or min(room_class.spectators, room_class.hold_s, room_class.empty_s) < 0:
        return "seats must be at least 1; spectators, hold_s and empty_s must not be negative"
    tries = room_class._relay_matchmaking_tries
    if type(tries) is not int or not 1 <= tries <= MATCHMAKING_TRIES_MAX:
        return f"tries of @matchmaking must be an integer from 1 to {MATCHMAKING_TRIES_MAX}, not {tries!r}"
    if type(room_class._relay_rejoin_by_user) is not bool:
        return "rejoin_by_user of @matchmaking must be True or False"
    every_s = room_class._relay_checkpoint_s
    if every_s is not None and not (
        isinstance(every_s, int | float) and CHECKPOINT_S_MIN <= every_s <= CHECKPOINT_S_MAX
    ):
        return f"every_s of @checkpointed must be from {CHECKPOINT_S_MIN:g} to {CHECKPOINT_S_MAX:g}, not {every_s!r}"
    for name in SYNCHRONOUS_CALLBACKS:
        if inspect.iscoroutinefunction(getattr(room_class, name)):
            return f"{name} must not wait: write def, not async def"
    return ""
