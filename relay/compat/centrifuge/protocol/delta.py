r"""Computes deltas between consecutive payloads in the Fossil format.

The format is described at https://fossil-scm.org/home/doc/trunk/www/delta_format.wiki. For example::

    19\n                the size of the new payload; numbers are in base 64, most significant digit first
    C@0,                copy 12 bytes from the start of the old payload
    3:new               insert 3 bytes
    4@F,                copy 4 bytes from offset 15
    1Ab3;               the checksum of the new payload

The common prefix and suffix are found by binary search, which is very cheap. The middle is scanned block by block,
looking for each block near its expected position in the old payload.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final

DIGITS: Final = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ_abcdefghijklmnopqrstuvwxyz~"
BLOCK: Final = 12
"""The shortest match to look for. A copy instruction itself takes about six bytes."""
SEARCH_RADIUS: Final = 256
"""How many bytes to search on either side of the expected position."""
MISSES_MAX: Final = 256
"""The search stops after this many consecutive blocks without a match, because the payloads have little in common."""

Piece = tuple[int, int, int]
"""A range of the new payload: its start, its end, and the offset of the same bytes in the old payload (or -1)."""


def compute_delta(old: bytes, new: bytes, text: bool = False) -> bytes:
    """Return the delta that turns ``old`` into ``new``.

    If ``text`` is true and both inputs are valid UTF-8, then the delta is valid UTF-8 too.
    """
    parts = [_encode_number(len(new)), b"\n"]
    for start, end, old_offset in _split_into_pieces(old, new, text and not new.isascii()):
        if old_offset < 0:
            parts += [_encode_number(end - start), b":", new[start:end]]
        else:
            parts += [_encode_number(end - start), b"@", _encode_number(old_offset), b","]
    return b"".join([*parts, _encode_number(checksum(new)), b";"])


def checksum(data: bytes) -> int:
    """Return the sum of the 32-bit words of ``data``."""
    padded = data + bytes(-len(data) % 4)
    words: tuple[int, ...] = struct.unpack(f">{len(padded) // 4}I", padded)
    return sum(words) & 0xFFFF_FFFF


def _split_into_pieces(old: bytes, new: bytes, text: bool) -> Iterator[Piece]:
    """Split ``new`` into non-empty pieces, in order. With ``text``, never split inside a UTF-8 character."""
    covered = 0
    for start, end, old_offset in _matching_ranges(old, new):
        first = max(start, covered)
        if text:
            first = _character_boundary(new, first, 1)
            end = _character_boundary(new, end, -1)
        if end - first <= 0:
            continue

        if first > covered:
            yield covered, first, -1
        yield first, end, old_offset + first - start
        covered = end

    if covered < len(new):
        yield covered, len(new), -1


def _matching_ranges(old: bytes, new: bytes) -> Iterator[Piece]:
    """Yield the ranges of ``new`` that also occur in ``old``, in order."""
    prefix_length = _common_prefix_length(old, new)
    suffix_length = _common_suffix_length(old[prefix_length:], new[prefix_length:])
    if prefix_length:
        yield 0, prefix_length, 0
    end = len(new) - suffix_length
    yield from _matching_blocks(old, new, prefix_length, end)
    if suffix_length:
        yield end, len(new), len(old) - suffix_length


def _matching_blocks(old: bytes, new: bytes, start: int, end: int) -> Iterator[Piece]:
    """Yield matching ranges of at least one block between ``start`` and ``end``."""
    position = start
    shift = 0
    misses = 0
    while position <= end - BLOCK and misses < MISSES_MAX:
        expected = position + shift
        old_offset = old.find(
            new[position : position + BLOCK], max(0, expected - SEARCH_RADIUS), expected + SEARCH_RADIUS
        )
        if old_offset < 0:
            position += BLOCK
            misses += 1
            continue

        # Extend the match in both directions.
        backward_length = _common_suffix_length(old[:old_offset], new[start:position])
        size = _common_prefix_length(old[old_offset:], new[position:end])
        yield position - backward_length, position + size, old_offset - backward_length
        shift = old_offset - position
        misses = 0
        start = position = position + size


def _common_prefix_length(one: bytes, other: bytes) -> int:
    """Return the length of the common prefix."""
    low = 0
    high = min(len(one), len(other))
    while low < high:
        size = (low + high + 1) // 2
        if one.startswith(other[low:size], low):
            low = size
        else:
            high = size - 1
    return low


def _common_suffix_length(one: bytes, other: bytes) -> int:
    """Return the length of the common suffix."""
    low = 0
    high = min(len(one), len(other))
    while low < high:
        size = (low + high + 1) // 2
        if one.endswith(other[len(other) - size : len(other) - low], 0, len(one) - low):
            low = size
        else:
            high = size - 1
    return low


def _character_boundary(data: bytes, offset: int, step: int) -> int:
    """Return the nearest UTF-8 character boundary in the direction of ``step``."""
    while 0 < offset < len(data) and data[offset] & 0xC0 == 0x80:
        offset += step
    return offset


def _encode_number(value: int) -> bytes:
    digits = bytearray()
    while True:
        digits.append(DIGITS[value & 63])
        value >>= 6
        if not value:
            return bytes(digits[::-1])
