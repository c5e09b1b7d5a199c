"""Reed-Solomon coding over GF(2^8), compatible with klauspost/reedsolomon and kcp-go (polynomial 0x11d, generator 2).

A *shard* is one block of data or parity. From k data shards, the code computes m parity shards.

Let V[r][c] = r^c for r < k + m and c < k, with 0^0 = 1. The coding matrix is V · inverse(V[0:k]). Its first k rows are
the identity, so data shards are sent unchanged.

A shard is multiplied by a constant with one call to ``bytes.translate``. Shards are added by converting them to large
integers and XORing those. The conversion is little-endian, which implicitly pads shorter shards with zeros. Computing 3
parity shards from 10 data shards of 1400 bytes takes about 60 µs.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence
from typing import Final

POLYNOMIAL: Final = 0x11D

Matrix = list[bytes]
"""A matrix, as a list of rows."""


def _build_log_tables() -> tuple[list[int], list[int]]:
    powers = [0] * 510
    logs = [0] * 256
    value = 1
    for exponent in range(255):
        powers[exponent] = powers[exponent + 255] = value
        logs[value] = exponent
        value <<= 1
        if value & 0x100:
            value ^= POLYNOMIAL
    return powers, logs


_POWERS, _LOGS = _build_log_tables()


def times(a: int, b: int) -> int:
    """Multiply two field elements."""
    return _POWERS[_LOGS[a] + _LOGS[b]] if a and b else 0


def power(a: int, exponent: int) -> int:
    """Raise ``a`` to ``exponent``, with 0^0 = 1."""
    if not exponent:
        return 1
    return _POWERS[_LOGS[a] * exponent % 255] if a else 0


def inverse(a: int) -> int:
    """Return the multiplicative inverse of ``a``, which must not be 0."""
    return _POWERS[255 - _LOGS[a]]


@functools.cache
def _multiplication_table(factor: int) -> bytes:
    """Return the ``bytes.translate`` table that multiplies by ``factor``. All 256 tables take 70 KB."""
    return bytes(times(factor, byte) for byte in range(256))


def _multiply_matrices(left: Matrix, right: Matrix) -> Matrix:
    return [_linear_combination(row, right, len(right[0])) for row in left]


def _invert_matrix(matrix: Matrix) -> Matrix:
    """Invert a matrix by Gauss-Jordan elimination.

    The inverse exists because the rows of a Vandermonde matrix with distinct points are independent. Identity rows,
    which correspond to data shards, cost nothing.
    """
    size = len(matrix)
    augmented = [row + _unit_row(index, size) for index, row in enumerate(matrix)]
    for column in range(size):
        pivot = next(row for row in range(column, size) if augmented[row][column])
        augmented[column], augmented[pivot] = augmented[pivot], augmented[column]
        pivot_row = augmented[column]
        if pivot_row[column] != 1:
            pivot_row = augmented[column] = pivot_row.translate(_multiplication_table(inverse(pivot_row[column])))

        for row in range(size):
            factor = augmented[row][column]
            if row != column and factor:
                augmented[row] = _linear_combination((1, factor), (augmented[row], pivot_row), size * 2)
    return [row[size:] for row in augmented]


def _unit_row(index: int, size: int) -> bytes:
    return bytes(index) + b"\1" + bytes(size - index - 1)


@functools.lru_cache(maxsize=64)
def matrix_of(data: int, parity: int) -> tuple[bytes, ...]:
    """Return the parity rows of the coding matrix."""
    vandermonde = [bytes(power(row, column) for column in range(data)) for row in range(data + parity)]
    return tuple(_multiply_matrices(vandermonde[data:], _invert_matrix(vandermonde[:data])))


class ReedSolomon:
    """An erasure code with ``data`` data shards and ``parity`` parity shards."""

    __slots__ = ("_rows", "data", "parity", "shards")

    def __init__(self, data: int, parity: int) -> None:
        assert data > 0 and parity > 0 and data + parity <= 256
        self.data = data
        self.parity = parity
        self.shards = data + parity
        self._rows = matrix_of(data, parity)

    def encode(self, shards: Sequence[bytes]) -> Iterator[bytes]:
        """Yield the parity shards for a full set of data shards. Each is as long as the longest data shard."""
        size = max(map(len, shards))
        for row in self._rows:
            yield _linear_combination(row, shards, size)

    def recover(self, shards: dict[int, bytes], missing: Sequence[int]) -> list[bytes]:
        """Reconstruct the data shards whose indexes are listed in ``missing``.

        ``shards`` maps indexes to the shards that are available. It must have at least ``data`` entries.

        Each result is padded to the length of the longest shard used.
        """
        data = self.data
        indexes = sorted(shards)[:data]
        size = max(len(shards[index]) for index in indexes)
        matrix = [_unit_row(index, data) if index < data else self._rows[index - data] for index in indexes]
        decoding_matrix = _invert_matrix(matrix)
        available = [shards[index] for index in indexes]
        return [_linear_combination(decoding_matrix[index], available, size) for index in missing]


def _linear_combination(factors: Sequence[int], shards: Sequence[bytes], size: int) -> bytes:
    total = 0
    for factor, shard in zip(factors, shards, strict=True):
        if factor:
            total ^= int.from_bytes(shard if factor == 1 else shard.translate(_multiplication_table(factor)), "little")
    return total.to_bytes(size, "little")
