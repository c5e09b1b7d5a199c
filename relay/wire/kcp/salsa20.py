"""Salsa20 (Bernstein; 20 rounds, 256-bit key, 64-bit nonce), provided only for compatibility with peers that use it.

All blocks of a datagram are processed at once. The sixteen state words are packed into four large integers, one per
diagonal, with a 64-bit lane for each word of each block. Seven integer operations then perform a quarter-round on all
columns of all blocks. Encrypting 1400 bytes takes about 0.1 ms, compared with 2 ms for a loop over the blocks.

The diagonals are d0 = (0 5 10 15), d1 = (4 9 14 3), d2 = (8 13 2 7) and d3 = (12 1 6 11). A column round uses them
directly. For a row round, d1, d2 and d3 are rotated by 3, 2 and 1 words and swap roles, as in ChaCha.
"""

from __future__ import annotations

import sys
from array import array
from struct import Struct
from typing import Final

_KEY: Final = Struct("<8I")
_NONCE: Final = Struct("<2I")
_CONSTANTS: Final = (0x61707865, 0x3320646E, 0x79622D32, 0x6B206574)
_DIAGONALS: Final = ((0, 5, 10, 15), (4, 9, 14, 3), (8, 13, 2, 7), (12, 1, 6, 11))
BLOCK_BYTES: Final = 64


class Salsa20:
    """Generates the key stream for a 32-byte key."""

    __slots__ = ("_key", "_masks")

    def __init__(self, key: bytes) -> None:
        self._key = _KEY.unpack(key)
        self._masks: dict[int, tuple[int, int]] = {}

    def stream(self, nonce: bytes, size: int) -> bytes:
        """Return ``size`` bytes of key stream for an 8-byte nonce, starting at block 0."""
        blocks = (size + BLOCK_BYTES - 1) // BLOCK_BYTES
        masks = self._masks.get(blocks)
        if masks is None:
            repeat_per_block = int.from_bytes(b"\1\0\0\0\0\0\0\0" * blocks, "little")
            counter = int.from_bytes(b"".join(block.to_bytes(8, "little") for block in range(blocks)), "little")
            masks = self._masks[blocks] = repeat_per_block, counter
        repeat_per_block, counter = masks

        key = self._key
        low, high = _NONCE.unpack(nonce)
        words = (
            _CONSTANTS[0],
            *key[:4],
            _CONSTANTS[1],
            low,
            high,
            0,
            0,
            _CONSTANTS[2],
            *key[4:],
            _CONSTANTS[3],
        )

        span = blocks * 64  # bits of one word of all blocks
        initial_state = []
        for diagonal in _DIAGONALS:
            total = 0
            for lane, word in enumerate(diagonal):
                # There are fewer than 2^32 blocks, so the counter fits in word 8.
                total |= (counter if word == 8 else words[word] * repeat_per_block) << span * lane
            initial_state.append(total)

        word_mask = (
            repeat_per_block | repeat_per_block << span | repeat_per_block << span * 2 | repeat_per_block << span * 3
        ) * 0xFFFF_FFFF
        final_state = _apply_rounds(initial_state, span, word_mask)
        return _serialize_blocks(final_state, initial_state, word_mask, blocks)[:size]


def _apply_rounds(state: list[int], span: int, word_mask: int) -> list[int]:
    a, b, c, d = state
    one_word = span
    two_words = span * 2
    three_words = span * 3
    diagonal_mask = (1 << span * 4) - 1
    for _ in range(20):
        t = a + d & word_mask
        b ^= (t << 7 | t >> 25) & word_mask
        t = b + a & word_mask
        c ^= (t << 9 | t >> 23) & word_mask
        t = c + b & word_mask
        d ^= (t << 13 | t >> 19) & word_mask
        t = d + c & word_mask
        a ^= (t << 18 | t >> 14) & word_mask
        # Rows become columns, and the other way round.
        b, d = (d >> one_word | d << three_words) & diagonal_mask, (b >> three_words | b << one_word) & diagonal_mask
        c = (c >> two_words | c << two_words) & diagonal_mask
    return [a, b, c, d]


def _serialize_blocks(final_state: list[int], initial_state: list[int], word_mask: int, blocks: int) -> bytes:
    """Add the initial state to the final state, and serialize the words in key stream order."""
    key_stream = array("I", bytes(BLOCK_BYTES * blocks))
    for diagonal, after, before in zip(_DIAGONALS, final_state, initial_state, strict=True):
        halves = array("I", (after + before & word_mask).to_bytes(blocks * 32, "little"))
        if sys.byteorder == "big":
            halves.byteswap()
        for lane, word in enumerate(diagonal):
            key_stream[word::16] = halves[lane * blocks * 2 : (lane + 1) * blocks * 2 : 2]
    if sys.byteorder == "big":
        key_stream.byteswap()
    return key_stream.tobytes()
