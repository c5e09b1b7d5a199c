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
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Final, Generic, TypeVar

from relay.wire.names import is_pattern

DEPTH: Final = 4
_NAMES_PER_STEP: Final = 2000

T = TypeVar("T")


class _Node(Generic[T]):
    """A trie node. It holds the names that consist of its prefix and exactly one more segment.

    A node at the maximum depth, ``DEPTH``, holds all names that start with its prefix.
    """

    __slots__ = ("children", "values")

    def __init__(self) -> None:
        self.children: dict[str, _Node[T]] = {}
        self.values: dict[str, T] = {}


class NameTable(Generic[T]):
    """Maps names to values, with lookup by wildcard pattern. ``len`` returns the number of names."""

    def __init__(self) -> None:
        self._values_by_name: dict[str, T] = {}
        self._root: _Node[T] = _Node()

    def __len__(self) -> int:
        return len(self._values_by_name)

    def get(self, name: str) -> T | None:
        """Return the value for ``name``, or None."""
        return self._values_by_name.get(name)

    def put(self, name: str, value: T) -> None:
        """Set or replace the value for ``name``, which the caller must have validated."""
        self._values_by_name[name] = value
        node = self._root
        for segment in _index_segments(name):
            child = node.children.get(segment)
            if child is None:
                child = node.children[segment] = _Node()
            node = child
        node.values[name] = value

    def remove(self, name: str) -> T | None:
        """Remove and return the value for ``name``, or None if there is none."""
        value = self._values_by_name.pop(name, None)
        if value is None:
            return None

        path = [self._root]
        segments = _index_segments(name)
        for segment in segments:
            path.append(path[-1].children[segment])
        del path[-1].values[name]

        while segments and not (path[-1].values or path[-1].children):
            path.pop()
            del path[-1].children[segments.pop()]
        return value

    def find(self, pattern: str) -> list[T]:
        """Return the values of all names that match ``pattern``, which may be a plain name."""
        return list(chain.from_iterable(self._find_in_steps(pattern)))

    def _find_in_steps(self, pattern: str) -> Iterator[list[T]]:
        """Yield the result of ``find`` in parts that are quick to compute. The table may change between them."""
        candidates, is_match = self._candidates(pattern)
        values = self._values_by_name
        for start in range(0, len(candidates), _NAMES_PER_STEP):
            names = candidates[start : start + _NAMES_PER_STEP]
            if is_match is not None:
                names = list(filter(is_match, names))
            yield [values[name] for name in names if name in values]

    def _candidates(self, pattern: str) -> tuple[list[str], Callable[[str], object] | None]:
        """Return the names that may match ``pattern``, and the test for them unless all are known to match."""
        if not is_pattern(pattern):
            return [pattern] if pattern in self._values_by_name else [], None

        matching: list[str] = []
        is_match = None
        nodes = self._find_nodes(pattern)
        segments = pattern.split(".")
        last = segments[-1]
        if len(segments) > DEPTH + (last == "**"):
            # The names in these nodes differ in more than the last segment.
            regex = r"\.".join([_WILDCARD_REGEX.get(segment) or re.escape(segment) for segment in segments])
            is_match = re.compile(regex, re.DOTALL).fullmatch
            for _, node in nodes:
                matching += node.values
        elif last not in _WILDCARD_REGEX:
            matching += [prefix + last for prefix, node in nodes if prefix + last in node.values]
        else:
            unvisited = [node for _, node in nodes]
            while unvisited:
                node = unvisited.pop()
                matching += node.values
                if last == "**":
                    unvisited += node.children.values()
        return matching, is_match

    def _find_nodes(self, pattern: str) -> list[tuple[str, _Node[T]]]:
        """Return the nodes that match the indexed segments of ``pattern``, each with the prefix of its names."""
        nodes = [("", self._root)]
        for segment in _index_segments(pattern):
            next_nodes = []
            for prefix, node in nodes:
                if segment == "*":
                    next_nodes += [(f"{prefix}{key}.", child) for key, child in node.children.items()]
                elif segment in node.children:
                    next_nodes.append((f"{prefix}{segment}.", node.children[segment]))
            nodes = next_nodes
        return nodes


_WILDCARD_REGEX: Final = {"*": r"[^.]*", "**": r".*"}


def _index_segments(name: str) -> list[str]:
    """Return the segments under which ``name`` is indexed."""
    return name.split(".", DEPTH)[:-1]
