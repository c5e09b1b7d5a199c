"""A dictionary of limited size, for caches and for remembering recent events."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable


class BoundedTable[K, V](OrderedDict[K, V]):
    """A dictionary that evicts its oldest entries when it grows beyond ``size_max``.

    As in any dictionary, a key keeps its place when it is read or assigned again. To evict the least recently used
    entry instead, write with ``put_newest``.

    Each write costs a Python call, so the per-message path uses plain dictionaries.

    Attributes:
        size_max: The maximum number of entries. If you lower it, the next write evicts the excess.
    """

    def __init__(self, size_max: int) -> None:
        super().__init__()
        self.size_max = size_max

    def __setitem__(self, key: K, value: V) -> None:
        # OrderedDict's ``setdefault`` and ``update`` call this too.
        super().__setitem__(key, value)
        while len(self) > self.size_max:
            self.popitem(last=False)

    def put_newest(self, key: K, value: V) -> None:
        """Store an entry as the last to be evicted, even if its key is present already."""
        self.pop(key, None)
        self[key] = value

    def remove_where(self, matches: Callable[[V], bool]) -> None:
        """Remove each entry for whose value ``matches`` returns True."""
        keys = [key for key, value in self.items() if matches(value)]
        for key in keys:
            del self[key]
