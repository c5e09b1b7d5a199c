"""Compares a room's data before and after a migration, including the types that JSON does not preserve."""

from __future__ import annotations

import dataclasses
import reprlib
from collections import deque
from collections.abc import Iterator
from datetime import date, time, timedelta
from enum import Enum
from numbers import Number
from typing import Any, Final, NamedTuple
from uuid import UUID

import attrs
import msgspec

from relay.core.rooms.settings import instance_settings
from relay.rooms import Room

MANAGED_ATTRIBUTES: Final = frozenset(
    ("name", "realm", "properties", "locked", "state", "players", "watchers", "node", "runner")
)
"""The attributes that relay sets on a restored room."""
COMPARABLE_TYPES: Final = (str, bytes, bytearray, Number, set, frozenset, Enum, UUID, date, time, timedelta)
"""The types that are compared by value. For an object such as a timer or a connection, only the type is compared."""


class Difference(NamedTuple):
    """One change. ``path`` is an expression such as ``self.state['board']``, and ``change`` continues the sentence."""

    path: str
    change: str


def custom_attributes(room: Room) -> dict[str, Any]:
    """Return the instance attributes that migrate only through the room's ``save`` and ``restore``."""
    automatic = MANAGED_ATTRIBUTES.union(instance_settings(room))
    return {name: value for name, value in vars(room).items() if name not in automatic}


def compare_rooms(original: Room, restored: Room) -> Iterator[Difference]:
    """Yield what a restored room has lost of the original's attributes and state."""
    for name, value in custom_attributes(original).items():
        if hasattr(restored, name):
            yield from compare_values(f"self.{name}", value, getattr(restored, name))
        else:
            yield Difference(f"self.{name}", "is lost")
    yield from compare_values("self.state", original.state, restored.state)


def compare_values(root_path: str, original: Any, restored: Any) -> Iterator[Difference]:
    """Yield the differences between two values, outermost first. The values may contain cycles."""
    pending = deque([(root_path, original, restored)])
    visited = set()
    while pending:
        path, before, after = pending.popleft()
        pair = id(before), id(after)
        if before is after or pair in visited:
            continue

        change = _describe_change(before, after)
        if change:
            yield Difference(path, change)
        else:
            visited.add(pair)
            pending.extend(_pair_children(path, before, after))


def _describe_change(before: Any, after: Any) -> str:
    """Describe how two values differ, without looking at their children. Return "" if they do not."""
    # A field that is annotated as float often holds an int, and converting it does no harm.
    is_widened = type(before) is int and type(after) is float
    if type(before) is not type(after) and not is_widened:
        return f"changes from {type(before).__name__} to {type(after).__name__}"

    if isinstance(before, dict | list | tuple | deque) and len(before) != len(after):
        return "changes its length"
    if isinstance(before, dict):
        for key in before:
            if key not in after:
                return f"loses its {type(key).__name__} keys"
    if isinstance(before, COMPARABLE_TYPES) and before != after:
        return "changes its value"
    return ""


def _pair_children(path: str, before: Any, after: Any) -> Iterator[tuple[str, Any, Any]]:
    if isinstance(before, dict):
        for key, value in before.items():
            yield f"{path}[{reprlib.repr(key)}]", value, after[key]
    elif isinstance(before, list | tuple | deque):
        for index, value in enumerate(before):
            yield f"{path}[{index}]", value, after[index]
    else:
        for name in _field_names(type(before)):
            yield f"{path}.{name}", getattr(before, name, None), getattr(after, name, None)


def _field_names(value_type: type) -> list[str]:
    if issubclass(value_type, msgspec.Struct):
        return list(value_type.__struct_fields__)
    if dataclasses.is_dataclass(value_type):
        return [field.name for field in dataclasses.fields(value_type)]
    if attrs.has(value_type):
        return list(attrs.fields_dict(value_type))
    return []
