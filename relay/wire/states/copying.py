"""Copies a room's state into JSON values, so that it can be compared with the states of later ticks."""

from __future__ import annotations

from functools import lru_cache
from types import MemberDescriptorType
from typing import Any, Final

import msgspec

from relay.wire.bodies import encode_custom
from relay.wire.rooms import State
from relay.wire.states.extension import copy_state

LAYOUTS_MAX: Final = 256


def to_json_state(state: object, previous: State | None = None) -> State:
    """Return a copy of ``state`` made of JSON types. Raises ``TypeError`` if that is not possible.

    Args:
        previous: An earlier copy. It has no effect on the result's content, but the two may share their unchanged
            parts, so neither may be modified.
    """
    if copy_state is None:
        converted = _convert(state)
    else:
        converted = copy_state(state, previous, _convert, _layout_of, msgspec.Struct, msgspec.UNSET)
    if type(converted) is not dict:
        raise TypeError(f"the state of a room must be a dictionary or a struct, not {type(state).__name__}")
    return converted


def _convert(value: object) -> Any:
    return msgspec.to_builtins(value, str_keys=True, enc_hook=encode_custom)


@lru_cache(LAYOUTS_MAX)
def _layout_of(struct_type: type[msgspec.Struct]) -> tuple[object, ...] | None:
    """Return a struct's keys and slots in turn, or None unless it is encoded as an object with just its fields."""
    config = struct_type.__struct_config__
    if config.array_like or config.omit_defaults or config.tag is not None:
        return None

    layout: list[object] = []
    for name, key in zip(struct_type.__struct_fields__, struct_type.__struct_encode_fields__, strict=True):
        slot = getattr(struct_type, name, None)
        if type(slot) is not MemberDescriptorType or slot.__name__ != name:
            return None  # A subclass has hidden the field, but msgspec still reads its slot.
        layout += (key, slot)
    return tuple(layout)
