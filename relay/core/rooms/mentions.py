"""Finds the names that a room's method mentions, to guess what it saves or restores without running it."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from types import CodeType
from typing import Final

from relay.rooms import Room

DYNAMIC_ACCESS: Final = frozenset(("setattr", "vars", "__dict__"))
"""Code that uses one of these names can restore an attribute without mentioning it."""


def names_used_by(room_class: type[Room], method_name: str) -> set[str]:
    """Return the names in the code of a method, and in that of the room's methods that it refers to."""
    names = {method_name}
    pending = list(_implementations(room_class, method_name))
    while pending:
        code = pending.pop()
        pending.extend(constant for constant in code.co_consts if isinstance(constant, CodeType))
        for name in set(code.co_names) - names:
            names.add(name)
            pending.extend(_implementations(room_class, name))
    return names


def may_restore_attribute(room_class: type[Room], attribute: str) -> bool:
    """Return whether the room's ``restore`` may set an attribute of this name, on the room or in its state."""
    names = names_used_by(room_class, "restore")
    return attribute in names or not DYNAMIC_ACCESS.isdisjoint(names)


def _implementations(room_class: type[Room], method_name: str) -> Iterator[CodeType]:
    for base in room_class.__mro__:
        method = vars(base).get(method_name)
        if inspect.isfunction(method):
            yield getattr(inspect.unwrap(method), "__code__", method.__code__)
