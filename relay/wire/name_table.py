"""Stores values under channel names, and finds those whose name matches a wildcard pattern.

    pos.7  pos.8  home.hall.temp          pos.*        ─▶ pos.7  pos.8
                                          home.**      ─▶ home.hall.temp

``relay.wire.names.PatternTable`` does the reverse: it stores patterns and is searched by name.

The names are kept in a trie, which is indexed by every segment of a name except the last, to a maximum of ``DEPTH``
segments. The cost of a lookup therefore depends only on the names that share the pattern's prefix, and no name adds
more than ``DEPTH`` trie nodes.
"""

from __future__ import annotations

import re
from typing import Final, Generic, TypeVar

from relay.wire.names import is_pattern

DEPTH: Final = 4

T = TypeVar("T")


class _Node(Generic[T]):
    """A trie node. It holds the names that consist of its prefix and exactly one more segment.

    A node at the maximum depth, ``DEPTH``, holds all names that start with its prefix.
    """

    __slots__ = ("below", "values")

    def __init__(self) -> None:
        self.below: dict[str, _Node[T]] = {}
        self.values: dict[str, T] = {}


class NameTable(Generic[T]):
    """Maps names to values, with lookup by wildcard pattern. ``len`` returns the number of names."""

    def __init__(self) -> None:
        self._all: dict[str, T] = {}
        self._root: _Node[T] = _Node()

    def __len__(self) -> int:
        return len(self._all)

    def get(self, name: str) -> T | None:
        """Return the value for ``name``, or None."""
        return self._all.get(name)

    def put(self, name: str, value: T) -> None:
        """Set or replace the value for ``name``, which the caller must have validated."""
        self._all[name] = value
        node = self._root
        for segment in _index_segments(name):
            found = node.below.get(segment)
            if found is None:
                found = node.below[segment] = _Node()
            node = found
        node.values[name] = value

    def remove(self, name: str) -> T | None:
        """Remove and return the value for ``name``, or None if there is none."""
        value = self._all.pop(name, None)
        if value is None:
            return None
        path = [self._root]
        segments = _index_segments(name)
        for segment in segments:
            path.append(path[-1].below[segment])
        del path[-1].values[name]
        while segments and not (path[-1].values or path[-1].below):
            path.pop()
            del path[-1].below[segments.pop()]
        return value

    def find(self, pattern: str) -> list[T]:
        """Return the values of all names that match ``pattern``, which may be a plain name."""
        if not is_pattern(pattern):
            value = self._all.get(pattern)
            return [] if value is None else [value]
        found: list[T] = []
        nodes = [("", self._root)]
        for segment in _index_segments(pattern):
            if segment == "*":
                nodes = [(f"{prefix}{key}.", each) for prefix, node in nodes for key, each in node.below.items()]
            else:
                nodes = [
                    (f"{prefix}{segment}.", node.below[segment]) for prefix, node in nodes if segment in node.below
                ]
        segments = pattern.split(".")
        last = segments[-1]
        if len(segments) > DEPTH + (last == "**"):
            # The names below these nodes differ in more than the last segment.
            whole = r"\.".join([_WILD.get(each) or re.escape(each) for each in segments])
            fits = re.compile(whole, re.DOTALL).fullmatch
            for _, node in nodes:
                found += [value for name, value in node.values.items() if fits(name)]
        elif last not in _WILD:
            found += [node.values[prefix + last] for prefix, node in nodes if prefix + last in node.values]
        else:
            left = [node for _, node in nodes]
            while left:
                node = left.pop()
                found += node.values.values()
                if last == "**":
                    left += node.below.values()
        return found


_WILD: Final = {"*": r"[^.]*", "**": r".*"}


def _index_segments(name: str) -> list[str]:
    """Return the segments under which ``name`` is indexed."""
    return name.split(".", DEPTH)[:-1]
