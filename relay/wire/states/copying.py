"""Copies a room's state into JSON values, so that it can be compared with the states of later ticks."""

from __future__ import annotations

from functools import lru_cache
from types import MemberDescriptorType
from typing import Any, Final

import msgspec

from relay.wire.bodies import encode_custom
from relay.wire.rooms import State
from relay.wire.states.extension import copy_state, prepare

LAYOUTS_MAX: Final = 256

Layout = tuple[tuple[str, ...], tuple[MemberDescriptorType, ...], type]


class Row(msgspec.Struct, frozen=True, gc=False):
    """Base class of the C code's copies of structs that have only scalars.

    A row is encoded like its struct, but has none of the game's methods. In a delta, its unchanged fields are
    ``UNSET``, which the encoder leaves out.
    """


def to_json_state(state: object, previous: State | None = None) -> State:
    """Return a copy of ``state`` made of JSON types and rows. Raises ``TypeError`` if that is not possible.

    Args:
        previous: An earlier copy. It has no effect on the result's content, but the two may share their unchanged
            parts, so neither may be modified.
    """
    converted = _convert(state) if copy_state is None else copy_state(state, previous)
    if type(converted) is not dict:
        raise TypeError(f"the state of a room must be a dictionary or a struct, not {type(state).__name__}")
    return converted


def _convert(value: object) -> Any:
    return msgspec.to_builtins(value, str_keys=True, enc_hook=encode_custom)


@lru_cache(LAYOUTS_MAX)
def _layout_of(struct_type: type[msgspec.Struct]) -> Layout | None:
    """Return a struct's keys, slots and row type, or None unless it is encoded as an object with just its fields."""
    config = struct_type.__struct_config__
    if config.array_like or config.omit_defaults or config.tag is not None:
        return None

    slots = []
    for name in struct_type.__struct_fields__:
        # A subclass can hide a field, whose slot msgspec still reads. The C code reads what is listed here unchecked.
        slot = getattr(struct_type, name, None)
        if type(slot) is not MemberDescriptorType or slot.__name__ != name:
            return None
        if slot.__objclass__ not in struct_type.__mro__:
            return None
        slots.append(slot)

    # Python sorts a class's slots by name, and the C code expects them in the order of the fields.
    keys = struct_type.__struct_encode_fields__
    keys_by_name = {f"field_{position:04}": key for position, key in enumerate(keys)}
    row_type = msgspec.defstruct("Row", list(keys_by_name), bases=(Row,), rename=keys_by_name, frozen=True, gc=False)
    return keys, tuple(slots), row_type


if prepare is not None:
    prepare(_convert, _layout_of, msgspec.Struct, Row, msgspec.UNSET)
