"""Applies the limit of ``relay.wire.map_keys`` to CBOR.

cbor2 has no hook that runs before it fills a dictionary, so this module walks the encoded items (RFC 8949, section 3).
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Container
from typing import Final

from relay.wire.map_keys import FREE_COMPOSITE_KEYS, KeyBudget

# An item's first byte has its major type in the high three bits, and describes its argument in the low five.
BYTES: Final = 2
TEXT: Final = 3
ARRAY: Final = 4
MAP: Final = 5
TAG: Final = 6
ONE_BYTE_ARGUMENT: Final = 24
EIGHT_BYTE_ARGUMENT: Final = 27
INDEFINITE: Final = 31
BREAK: Final = 0xFF


def check_cbor_keys(data: bytes, plain_tags: Container[int], hash_key: Callable[[bytes], int]) -> None:
    """Raise ``msgspec.DecodeError`` if too many keys have equal hashes, or ``ValueError`` if ``data`` is malformed.

    Args:
        plain_tags: The tags that do not make a key composite if their content is a scalar.
        hash_key: Returns the hash that an encoded key will have.
    """
    try:
        _KeyScanner(data, plain_tags, hash_key).skip_item(0, is_in_key=False)
    except IndexError:
        raise ValueError("premature end of CBOR data") from None


class _KeyScanner:
    """Walks one message. Each ``skip`` method returns the position after what it has skipped."""

    def __init__(self, data: bytes, plain_tags: Container[int], hash_key: Callable[[bytes], int]) -> None:
        self._data = data
        self._hash_key = hash_key
        self._plain_tags = plain_tags
        self._budget = KeyBudget()

    def skip_item(self, position: int, is_in_key: bool) -> int:
        major, argument, position = self._read_head(position)
        if major == MAP:
            return self._skip_pairs(position, argument, is_in_key)
        if major == TAG:
            return self.skip_item(position, is_in_key)
        if argument is None:
            while self._data[position] != BREAK:
                position = self.skip_item(position, is_in_key)
            return position + 1
        if major == ARRAY:
            for _ in range(argument):
                position = self.skip_item(position, is_in_key)
        elif major in (BYTES, TEXT):
            position += argument
        return position

    def _skip_pairs(self, position: int, count: int | None, is_in_key: bool) -> int:
        composite_keys = 0
        keys: list[bytes] = []
        for _ in itertools.count() if count is None else range(count):
            if count is None and self._data[position] == BREAK:
                position += 1
                break
            if self._data[position] >> 5 >= ARRAY and self._is_composite(position):
                composite_keys += 1
            key_end = self.skip_item(position, is_in_key=True)
            keys.append(self._data[position:key_end])
            position = self.skip_item(key_end, is_in_key)

        if is_in_key and composite_keys:
            # All keys of a map inside a key count, because the comparisons would multiply with each level.
            self._budget.charge(sum(map(len, keys)))
        elif composite_keys > FREE_COMPOSITE_KEYS:
            self._budget.charge_collisions([self._hash_key(key) for key in keys], lambda index: len(keys[index]))
        return position

    def _is_composite(self, position: int) -> bool:
        major, argument, content = self._read_head(position)
        if major == TAG and argument in self._plain_tags:
            major = self._data[content] >> 5
        return major in (ARRAY, MAP, TAG)

    def _read_head(self, position: int) -> tuple[int, int | None, int]:
        """Return an item's major type, its argument (None for an indefinite length), and the position after them."""
        first = self._data[position]
        major = first >> 5
        low_bits = first & 0x1F
        start = position + 1
        if low_bits < ONE_BYTE_ARGUMENT:
            return major, low_bits, start
        if low_bits <= EIGHT_BYTE_ARGUMENT:
            end = start + (1 << (low_bits - ONE_BYTE_ARGUMENT))
            return major, int.from_bytes(self._data[start:end]), end
        if low_bits == INDEFINITE and BYTES <= major <= MAP:
            return major, None, start
        raise ValueError(f"no CBOR item can start with 0x{first:02x}")
