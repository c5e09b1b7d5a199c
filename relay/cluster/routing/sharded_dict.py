"""A table of bits that never grows in one long step.

A dict copies itself when it is full, which takes 4 ms at 87 000 keys, and tables with the same names do so in the same
step. A large table here is ``PARTS`` dicts, which fill one after the other. A small one is one dict, in its order.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from itertools import chain
from typing import Final, Generic, TypeVar

WHOLE_MAX: Final = 1024
"""Keys of a table that is one dict: to part so many takes 0.2 ms."""
PARTS: Final = 31
"""A prime: the keys of a part must not share the low bits of their hashes, by which a dict finds them."""

K = TypeVar("K", bound=Hashable)


class ShardedBitmaskDict(Generic[K]):
    """Keys with bits; one with 0 is not there. Equal to a dict of the same."""

    __slots__ = ("_parts", "_size")

    def __init__(self) -> None:
        self._parts: list[dict[K, int]] = [{}]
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
        """The bits of ``key``."""
        parts = self._parts
        return parts[hash(key) % len(parts)].get(key, 0)

    def put(self, key: K, bits: int, of: int = -1) -> int:
        """Of the bits ``of``, ``key`` has these from now on; returns all that it had."""
        parts = self._parts
        part = parts[hash(key) % len(parts)]
        before = part.get(key, 0)
        after = before & ~of | bits
        if after:
            part[key] = after
            if not before:
                self._size += 1
                if self._size > WHOLE_MAX and len(parts) == 1:
                    self._part()
        elif before:
            del part[key]
            self._size -= 1
        return before

    def pop(self) -> K:
        """Take some key away; there must be one."""
        key, _ = next(filter(None, self._parts)).popitem()
        self._size -= 1
        return key

    def items(self) -> Iterator[tuple[K, int]]:
        """Keys and their bits."""
        return chain.from_iterable(part.items() for part in self._parts)

    def copy(self) -> ShardedBitmaskDict[K]:
        """Another one with the same."""
        other: ShardedBitmaskDict[K] = ShardedBitmaskDict()
        other._parts, other._size = [part.copy() for part in self._parts], self._size
        return other

    def _part(self) -> None:
        (whole,) = self._parts
        parts = self._parts = [{} for _ in range(PARTS)]
        for key, bits in whole.items():
            parts[hash(key) % PARTS][key] = bits
