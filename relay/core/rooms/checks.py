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
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.logger import Logger

from relay.core.rooms.differences import custom_attributes
from relay.core.rooms.hidden_state import SAVE_REMEDY, Supplement, create_supplement, restore_state
from relay.core.rooms.mentions import may_restore_attribute
from relay.core.rooms.room_types import RoomType
from relay.core.rooms.settings import CONSTRAINTS, instance_settings
from relay.rooms import Room
from relay.wire.bodies import encode_json
from relay.wire.typed.value_differences import MASKED, RecordField, compare_values

if TYPE_CHECKING:
    from relay.core.hub import Hub

log = Logger()

INTERVAL_S_MIN: Final = 1.0
TIME_SHARE_MAX: Final = 0.001
"""The fraction of the node's time that checking one room class may take."""
WARNINGS_MAX: Final = 20
"""The number of warnings for one room class."""
INVALID_STATE: Final = "self.state cannot migrate; it must be JSON-compatible and fit its annotation"
SECRET_REMEDY: Final = "declare the exact type of every secret in the annotation of `state`, and give it a JSON value"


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

    def check_migration(self, room_type: RoomType, state: Any, shown: Any, supplement: Supplement) -> None:
        """Log what a state with models is about to lose. The periodic check may never have sampled this room."""
        if self._hub.config.rooms.warnings:
            self._warn(room_type, _check_round_trip(room_type, state, shown, supplement))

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
        if not (is_recreated or is_cache or may_restore_attribute(type(room), name)):
            yield name, f"self.{name} is lost when the room migrates; {SAVE_REMEDY}"


def _check_overrides(room: Room) -> Iterator[tuple[str, str]]:
    """Yield the kind and the text of a warning for each setting that the room may override by accident.

    A game may keep its own data under the name of a setting.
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
        shown = msgspec.json.decode(encoded)
        supplement = create_supplement(room_type, room.state, shown)
    except (TypeError, ValueError, RecursionError, msgspec.MsgspecError) as error:
        yield "invalid state", f"{INVALID_STATE}: {error}"
        return

    if len(encoded) + len(supplement.data) > bytes_max:
        yield (
            "large supplement",
            "self.state is too large to migrate with its hidden fields; raise rooms.move_bytes_max",
        )
    yield from _check_round_trip(room_type, room.state, shown, supplement)


def _check_round_trip(room_type: RoomType, state: Any, shown: Any, supplement: Supplement) -> Iterator[tuple[str, str]]:
    """Restore a state from the form in which it migrates, and yield the kind and the text of each loss."""
    may_restore = functools.cache(functools.partial(may_restore_attribute, room_type.room_class))
    for field, reason in supplement.skipped.items():
        if not may_restore(field.name):
            yield str(field), f"{field} is skipped when the room migrates, because {reason}; {SAVE_REMEDY}"

    try:
        restored = restore_state(room_type, shown, supplement.data)
    except (TypeError, ValueError, RecursionError, msgspec.MsgspecError) as error:
        yield "invalid state", f"{INVALID_STATE}: {error}"
        return
    except Exception as error:  # noqa: BLE001 - a validator that fails here may pass on the room's next node
        yield "invalid state", f"self.state cannot migrate, because validating it raises {type(error).__name__}"
        return

    for path, change, fields in compare_values("self.state", state, restored):
        if any(field in supplement.skipped for field in fields):
            continue
        hidden = next((field for field in fields if field.is_private or field.is_excluded), None)
        if change == MASKED and fields:
            hidden = hidden or fields[-1]
        loss = f"{path} {change} when the room migrates"
        if hidden is not None:
            if not may_restore(hidden.name):
                yield str(hidden), f"{loss}; {SECRET_REMEDY if change == MASKED else SAVE_REMEDY}"
        elif not may_restore("state"):
            yield _describe_loss(loss, change, fields)


def _describe_loss(loss: str, change: str, fields: tuple[RecordField, ...]) -> tuple[str, str]:
    if change == MASKED:
        return change, f"{loss}; {SECRET_REMEDY}"
    if fields and fields[-1].info is not None:
        return str(fields[-1]), f"{loss}; declare its exact type, and make its model accept what it writes"
    return change, f"{loss}; declare its type in the annotation of `state`"
