"""Finds the first of a fixed list of patterns that matches a name, in one step."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

_WILDCARD_REGEXES: Final = {"*": "[^.]*", "**": ".*"}


class PatternList[T]:
    """An ordered list of valid patterns, each with a value.

    It is slow to build and quick to search, which suits the configuration. For patterns that clients supply, use
    ``PatternTable``.
    """

    __slots__ = ("_match", "_values")

    def __init__(self, entries: Iterable[tuple[str, T]]) -> None:
        self._values: list[T] = []
        alternatives = []
        for pattern, value in entries:
            segments = [_WILDCARD_REGEXES.get(segment) or re.escape(segment) for segment in pattern.split(".")]
            # The number of the empty group identifies the pattern.
            alternatives.append(r"\.".join(segments) + r"\Z()")
            self._values.append(value)
        self._match = re.compile("|".join(alternatives), re.DOTALL).match

    def find_first(self, name: str) -> T | None:
        """Return the value of the first pattern that matches ``name``, or None."""
        match = self._match(name)
        if match is None or match.lastindex is None:  # An empty list matches without a group.
            return None
        return self._values[match.lastindex - 1]
