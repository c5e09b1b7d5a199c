"""Recognizes a last value that has been cleared, which does not keep an idle channel from being deleted.

A history stores the publication that clears its last value in that value's place. It is a frame without a body.
"""

from __future__ import annotations

from typing import Final

from relay.wire.binary import HEADER_BYTES

_NAME_LENGTH_INDEX: Final = 8
_FIELDS_LENGTH_INDEX: Final = 10


def is_cleared(frame: bytes) -> bool:
    """Return whether a frame ends after its header, name and fields."""
    if len(frame) < HEADER_BYTES:
        return False
    field_bytes = int.from_bytes(frame[_FIELDS_LENGTH_INDEX:HEADER_BYTES])
    return len(frame) == HEADER_BYTES + frame[_NAME_LENGTH_INDEX] + field_bytes


def _byte_sql(index: int) -> str:
    """Return SQL for the value of one of a frame's bytes, which is its position among the bytes from 1 to 255."""
    return f"instr(x'{bytes(range(1, 256)).hex()}', substr(t.frame, {index + 1}, 1))"


def has_no_last_value_sql(channel: str) -> str:
    """Return the condition that the row of ``channels`` with this alias has no last value, or a cleared one.

    It repeats ``is_cleared`` in SQL, because calling Python would make the store's thread wait for the GIL in each row.
    """
    field_bytes = f"256 * {_byte_sql(_FIELDS_LENGTH_INDEX)} + {_byte_sql(_FIELDS_LENGTH_INDEX + 1)}"
    return (
        f"({channel}.retained_bytes = 0 OR EXISTS (SELECT 1 FROM retained t"
        f" WHERE t.realm = {channel}.realm AND t.channel = {channel}.channel"
        f" AND length(t.frame) = {HEADER_BYTES} + {_byte_sql(_NAME_LENGTH_INDEX)} + {field_bytes}))"
    )
