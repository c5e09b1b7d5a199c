"""Compares a room's data before and after a migration, including the types that JSON does not preserve."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from relay.core.rooms.settings import instance_settings
from relay.rooms import Room
from relay.wire.typed.value_differences import Difference, compare_values

MANAGED_ATTRIBUTES: Final = frozenset(
    ("name", "realm", "properties", "locked", "state", "players", "watchers", "node", "runner")
)
"""The attributes that relay sets on a restored room."""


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
