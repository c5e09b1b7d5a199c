"""Stores values under channel names, and finds those whose name matches a wildcard pattern.

    pos.7  pos.8  home.hall.temp          pos.*        ─▶ pos.7  pos.8
                                          home.**      ─▶ home.hall.temp

``relay.wire.names.PatternTable`` does the reverse: it stores patterns and is searched by name.

The names are kept in a trie, which is indexed by every segment of a name except the last. A branch stays a single
*bucket* until it has more than ``_BUCKET_NAMES_MAX`` names, so that a long name does not add a node for each segment.
The cost of a lookup depends only on the names that share the pattern's prefix, at any depth.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import chain, islice
from typing import Final

from relay.wire.names import is_pattern

_BUCKET_NAMES_MAX: Final = 16
_NAMES_PER_STEP: Final = 2000


class _Node[T]:
    """A trie node. It holds the names that consist of its prefix and exactly one more segment.

    A bucket has no children, and holds all names that start with its prefix.
    """

    __slots__ = ("children", "is_bucket", "values")

    def __init__(self) -> None:
        self.children: dict[str, _Node[T]] = {}
        self.values: dict[str, T] = {}
        self.is_bucket = True

    def split(self, depth: int) -> None:
        """Move the longer names of a bucket, whose prefix has ``depth`` segments, into new buckets below it."""
        self.is_bucket = False
        for name in list(self.values):
            segments = _index_segments(name)
            if len(segments) > depth:
                child = self.children.setdefault(segments[depth], _Node())
                child.values[name] = self.values.pop(name)


class NameTable[T]:
    """Maps names to values, with lookup by wildcard pattern. ``len`` returns the number of names."""

    def __init__(self) -> None:
        self._values_by_name: dict[str, T] = {}
        self._root: _Node[T] = _Node()

    def __len__(self) -> int:
        return len(self._values_by_name)

    def names(self) -> Collection[str]:
        """Return a live view of all names."""
        return self._values_by_name.keys()

    def get(self, name: str) -> T | None:
        """Return the value for ``name``, or None."""
        return self._values_by_name.get(name)

    def put(self, name: str, value: T) -> None:
        """Set or replace the value for ``name``, which the caller must have validated."""
        self._values_by_name[name] = value
        node = self._root
        for depth, segment in enumerate(_index_segments(name)):
            if node.is_bucket:
                if len(node.values) < _BUCKET_NAMES_MAX:
                    break
                node.split(depth)
            child = node.children.get(segment)
            if child is None:
                child = node.children[segment] = _Node()
            node = child
        else:
            # The name ends at this node, which must not grow without limit as a bucket either.
            if node.is_bucket and len(node.values) >= _BUCKET_NAMES_MAX:
                node.split(name.count("."))
        node.values[name] = value

    def remove(self, name: str) -> T | None:
        """Remove and return the value for ``name``, or None if there is none."""
        value = self._values_by_name.pop(name, None)
        if value is None:
            return None

        path = [self._root]
        segments = []
        for segment in _index_segments(name):
            if path[-1].is_bucket:
                break
            segments.append(segment)
            path.append(path[-1].children[segment])
        del path[-1].values[name]

        while segments and not (path[-1].values or path[-1].children):
            path.pop()
            del path[-1].children[segments.pop()]
        return value

    def find(self, pattern: str) -> list[T]:
        """Return the values of all names that match ``pattern``, which may be a plain name."""
        return list(chain.from_iterable(self.find_in_steps(pattern)))

    def find_in_steps(self, pattern: str) -> Iterator[list[T]]:
        """Yield the result of ``find`` in parts that are quick to compute. The table may change between them."""
        values = self._values_by_name
        search = self._search(pattern)
        while names := list(islice(search, _NAMES_PER_STEP)):
            yield [values[name] for name in names if name is not None and name in values]

    def _search(self, pattern: str) -> Iterator[str | None]:
        """Yield the matching names, and None for each node without any, so that the caller can pause in any search."""
        if not is_pattern(pattern):
            if pattern in self._values_by_name:
                yield pattern
            return

        segments = pattern.split(".")
        # Each level is an iterator, because listing the visits to 100,000 children at once would be a long step.
        unvisited: list[Iterator[tuple[_Node[T], str, int]]] = [iter([(self._root, "", 0)])]
        while unvisited:
            visit = next(unvisited[-1], None)
            if visit is None:
                unvisited.pop()
                continue

            node, prefix, depth = visit
            segment = segments[depth]
            is_last = depth == len(segments) - 1
            matching: list[str | None] = []
            if segment == "**":
                matching += node.values
                if node.children:
                    unvisited.append(_visit_children(node, prefix, depth))
            elif node.is_bucket:
                remaining = segments[depth:]
                matching += [name for name in node.values if _matches(remaining, name[len(prefix) :])]
            elif is_last and segment == "*":
                matching += node.values
            elif is_last:
                if prefix + segment in node.values:
                    matching.append(prefix + segment)
            elif segment == "*":
                unvisited.append(_visit_children(node, prefix, depth + 1))
            elif segment in node.children:
                unvisited.append(iter([(node.children[segment], f"{prefix}{segment}.", depth + 1)]))
            yield from matching or [None]


def _visit_children[T](node: _Node[T], prefix: str, depth: int) -> Iterator[tuple[_Node[T], str, int]]:
    """Return an iterator over the node's present children, which later changes of the table do not affect."""
    children = node.children.copy()
    return ((child, f"{prefix}{segment}.", depth) for segment, child in children.items())


def _matches(pattern_segments: list[str], name: str) -> bool:
    segments = name.split(".")
    for expected, segment in zip(pattern_segments, segments, strict=False):
        if expected == "**":
            return True
        if expected not in ("*", segment):
            return False
    return len(segments) == len(pattern_segments)


def _index_segments(name: str) -> list[str]:
    """Return the segments under which ``name`` is indexed."""
    return name.split(".")[:-1]
