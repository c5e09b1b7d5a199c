"""A mapping from keys to bitmasks that avoids long resizing pauses.

A dict copies all of its entries when it grows, which takes 4 ms at 87,000 keys. If several dicts are given the same
keys, they all grow at the same moment, and their pauses add up. ``ShardedBitmaskDict`` therefore splits a large table
into ``SHARDS`` smaller dicts (shards), which grow at different times. A small table is kept in a single dict, in
insertion order.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from itertools import chain
from typing import Final

UNSHARDED_MAX: Final = 1024
"""The size above which a table is split. Splitting this many keys takes 0.2 ms."""
SHARDS: Final = 31
"""The number of shards.

A dict looks keys up by the low bits of their hashes. The number is prime so that the keys in one shard do not all have
the same low bits.
"""


class ShardedBitmaskDict[K: Hashable]:
    """Maps keys to non-zero bitmasks. It compares equal to a dict with the same items."""

    __slots__ = ("_shards", "_size")

    def __init__(self) -> None:
        self._shards: list[dict[K, int]] = [{}]
        self._size = 0

    def __len__(self) -> int:
        return self._size

    def __contains__(self, key: K) -> bool:
        return self.get(key) != 0

    def __eq__(self, other: object) -> bool:
        return dict(self.items()) == other

    def __repr__(self) -> str:
        return repr(dict(self.items()))

    def get(self, key: K) -> int:
        """Return the bits of ``key``, or 0 if it is absent."""
        shards = self._shards
        return shards[hash(key) % len(shards)].get(key, 0)

    def put(self, key: K, bits: int, mask: int = -1) -> int:
        """Update the value of ``key``, and return its previous value.

        The bits in the mask ``mask`` (by default, all bits) are cleared, and then ``bits`` are set.
        """
        shards = self._shards
        shard = shards[hash(key) % len(shards)]
        before = shard.get(key, 0)
        after = before & ~mask | bits
        if after:
            shard[key] = after
            if not before:
                self._size += 1
                if self._size > UNSHARDED_MAX and len(shards) == 1:
                    self._split()
        elif before:
            del shard[key]
            self._size -= 1
        return before

    def pop(self) -> K:
        """Remove and return an arbitrary key. The table must not be empty."""
        key, _ = next(filter(None, self._shards)).popitem()
        self._size -= 1
        return key

    def items(self) -> Iterator[tuple[K, int]]:
        return chain.from_iterable(shard.items() for shard in self._shards)

    def copy(self) -> ShardedBitmaskDict[K]:
        other: ShardedBitmaskDict[K] = ShardedBitmaskDict()
        other._shards = [shard.copy() for shard in self._shards]
        other._size = self._size
        return other

    def _split(self) -> None:
        (unsharded,) = self._shards
        shards = self._shards = [{} for _ in range(SHARDS)]
        for key, bits in unsharded.items():
            shards[hash(key) % SHARDS][key] = bits
