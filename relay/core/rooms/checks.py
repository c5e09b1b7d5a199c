"""Warns about running rooms that would not survive a migration, or whose settings are invalid or accidental.

The checks also run on a standalone node, because that is where games are developed. They never call the room's
constructor, ``save`` or ``restore``, which may have side effects. An attribute that the code of ``restore`` mentions is
assumed to be restored correctly; ``RoomHost.reload`` tests that.
"""

from __future__ import annotations

import functools
import inspect
import reprlib
from collections.abc import Iterable, Iterator
from types import CodeType
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.logger import Logger

from relay.core.rooms.differences import compare_values, custom_attributes
from relay.core.rooms.room_types import RoomType
from relay.core.rooms.settings import CONSTRAINTS, instance_settings
from relay.rooms import Room
from relay.wire.bodies import encode_json

if TYPE_CHECKING:
    from relay.core.hub import Hub

log = Logger(namespace="relay.rooms")

INTERVAL_S_MIN: Final = 1.0
TIME_SHARE_MAX: Final = 0.001
"""The fraction of the node's time that checking one room class may take."""
WARNINGS_MAX: Final = 20
"""The number of warnings for one room class."""
DYNAMIC_ACCESS: Final = frozenset(("setattr", "vars", "__dict__"))
"""Code that uses one of these names can restore an attribute without mentioning it."""


class RoomChecker:
    """Checks one room of each class from time to time, and logs each kind of problem once."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._due_at: dict[RoomType, float] = {}
        self._reported: dict[RoomType, set[str]] = {}

    def is_due(self, room_type: RoomType) -> bool:
        """Return whether it is time to check another room of this class."""
        return self._hub.config.rooms.warnings and self._hub.clock.seconds() >= self._due_at.get(room_type, 0.0)

    def check(self, room_type: RoomType, room: Room, initial_summaries: dict[str, str]) -> None:
        """Log a room's problems. ``initial_summaries`` is from ``summarize_attributes``, after the constructor ran."""
        clock = self._hub.clock
        started_at = clock.seconds()
        try:
            self._warn(room_type, _check_attributes(room, initial_summaries))
            self._warn(room_type, _check_overrides(room))
            self._warn(room_type, _check_state(room_type, room, self._hub.config.rooms.move_bytes_max))
        finally:
            duration_s = clock.seconds() - started_at
            self._due_at[room_type] = started_at + max(INTERVAL_S_MIN, duration_s / TIME_SHARE_MAX)

    def check_seats(self, room_type: RoomType, seats_before: object, seats_after: object) -> None:
        """Warn if ``joined`` appears to count seats in the attribute that limits them.

        The values are those of the attribute, and not of the setting, because a count may be 0, which no setting is.
        """
        if not (self._hub.config.rooms.warnings and isinstance(seats_before, int) and isinstance(seats_after, int)):
            return
        if abs(seats_after - seats_before) == 1:
            change, counted = ("lowers", "free") if seats_after < seats_before else ("raises", "taken")
            advice = f"if it counts the {counted} seats, rename the attribute"
            text = f"joined() {change} self.seats, which is the maximum number of players; {advice}"
            self._warn(room_type, [("counted seats", text)])

    def _warn(self, room_type: RoomType, problems: Iterable[tuple[str, str]]) -> None:
        reported = self._reported.setdefault(room_type, set())
        for kind, text in problems:
            if kind not in reported and len(reported) < WARNINGS_MAX:
                reported.add(kind)
                log.warn("the room {room_class}: {problem}", room_class=room_type.room_class.__name__, problem=text)


def summarize_attributes(room: Room) -> dict[str, str]:
    """Return an abbreviated ``repr`` of each custom attribute, which reveals most later changes without a copy."""
    abbreviator = reprlib.Repr()
    abbreviator.maxlevel = 2
    abbreviator.maxlist = abbreviator.maxdict = abbreviator.maxset = abbreviator.maxdeque = 64
    abbreviator.maxother = abbreviator.maxstring = 1000
    return {name: abbreviator.repr(value) for name, value in custom_attributes(room).items()}


def _check_attributes(room: Room, initial_summaries: dict[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the kind and the text of each problem with the room's custom attributes."""
    for name, summary in summarize_attributes(room).items():
        if name in CONSTRAINTS:
            yield name, f"self.{name} is not {CONSTRAINTS[name].description}, so the setting of the class applies"
            continue

        is_recreated = summary == initial_summaries.get(name)
        is_cache = isinstance(inspect.getattr_static(type(room), name, None), functools.cached_property)
        if not (is_recreated or is_cache or _may_restore(type(room), name)):
            yield name, f"self.{name} is lost when the room migrates; return it from save() and set it in restore()"


def _check_overrides(room: Room) -> Iterator[tuple[str, str]]:
    """Yield the kind and the text of a warning for each setting that the room may override by accident.

    Versions before 0.4 read only the class, so a game may keep its own data under the name of a setting.
    """
    declared = {name for base in type(room).__mro__ if base is not Room for name in vars(base)}
    # The manual assigns ``self.seats`` without declaring it. ``check_seats`` covers its likely misuse.
    for name in sorted(instance_settings(room).keys() - declared - {"seats"}):
        advice = f"declare `{name}` in the class if that is intended, or else rename the attribute"
        yield f"undeclared {name}", f"self.{name} overrides a room setting; {advice}"


def _check_state(room_type: RoomType, room: Room, bytes_max: int) -> Iterator[tuple[str, str]]:
    """Yield the kind and the text of each problem with the room's state."""
    try:
        encoded = encode_json(room.state)
        if len(encoded) > bytes_max:
            yield "large state", f"self.state is too large to migrate: over {bytes_max} bytes (rooms.move_bytes_max)"
            return
        restored = room_type.convert_state(msgspec.json.decode(encoded))
    except (TypeError, ValueError, RecursionError, msgspec.MsgspecError) as error:
        yield "invalid state", f"self.state cannot migrate; it must be JSON-compatible and fit its annotation: {error}"
        return

    if not _may_restore(type(room), "state"):
        for path, change in compare_values("self.state", room.state, restored):
            yield change, f"{path} {change} when the room migrates; declare its type in the annotation of `state`"


def _may_restore(room_class: type[Room], attribute: str) -> bool:
    names = _names_used_by_restore(room_class)
    return attribute in names or not DYNAMIC_ACCESS.isdisjoint(names)


def _names_used_by_restore(room_class: type[Room]) -> set[str]:
    """Return the names in the code of ``restore``, and in that of the room's methods that it refers to."""
    names = {"restore"}
    pending = list(_implementations(room_class, "restore"))
    while pending:
        code = pending.pop()
        pending.extend(constant for constant in code.co_consts if isinstance(constant, CodeType))
        for name in set(code.co_names) - names:
            names.add(name)
            pending.extend(_implementations(room_class, name))
    return names


def _implementations(room_class: type[Room], method_name: str) -> Iterator[CodeType]:
    for base in room_class.__mro__:
        method = vars(base).get(method_name)
        if inspect.isfunction(method):
            yield getattr(inspect.unwrap(method), "__code__", method.__code__)
