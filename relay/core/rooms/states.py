"""Copies a room's state into JSON values, so that it can be compared with the states of later ticks."""

from __future__ import annotations

import msgspec

from relay.wire.bodies import encode_custom
from relay.wire.rooms import State


def to_json_state(state: object) -> State:
    """Return a copy of ``state`` made of JSON types. Raises ``TypeError`` if that is not possible."""
    converted = msgspec.to_builtins(state, str_keys=True, enc_hook=encode_custom)
    if type(converted) is not dict:
        raise TypeError(f"the state of a room must be a dictionary or a struct, not {type(state).__name__}")
    return converted
