"""Measures the nesting of JSON text without decoding it, which is many times faster than walking the value."""

from __future__ import annotations

from array import array
from itertools import accumulate
from typing import Final

_OPENING_STEP: Final = b"\x01"
_BRACKET_STEPS: Final = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_NOT_STRUCTURE: Final = bytes(set(range(256)) - set(b'[]{}"'))


def is_deeper_than(document: bytes, depth_max: int) -> bool:
    """Return whether valid JSON has more than ``depth_max`` levels."""
    if len(document) <= depth_max:
        return False
    structure = document.translate(_BRACKET_STEPS, _NOT_STRUCTURE)
    if structure.count(_OPENING_STEP) <= depth_max:
        return False
    if b"\\" in document:
        without_escapes = document.replace(b"\\\\", b"").replace(b'\\"', b"")
        structure = without_escapes.translate(_BRACKET_STEPS, _NOT_STRUCTURE)
    steps_outside_strings = b"".join(structure.replace(b'""', b"").split(b'"')[::2])
    return max(accumulate(array("b", steps_outside_strings)), default=0) > depth_max
