"""Counts publications by channel, while an operator is watching their rates."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

CHANNELS_MAX: Final = 1000
"""The number of channels that are counted at a time."""

Key = tuple[str, str]
"""A realm and a channel."""


class PublicationCounter:
    """Counts the publications that this process accepts from its clients and its APIs."""

    __slots__ = ("_counts",)

    def __init__(self) -> None:
        self._counts: dict[Key, int] = {}

    def add(self, key: Key, count: int = 1) -> None:
        """Count publications to a channel."""
        counts = self._counts
        if key in counts:
            counts[key] += count
        elif len(counts) < CHANNELS_MAX:
            counts[key] = count

    def take(self) -> dict[Key, int]:
        """Return the counts, and start again with an empty table."""
        counts, self._counts = self._counts, {}
        return counts

    def reserve(self, keys: Sequence[Key]) -> None:
        """Make sure that these channels are counted until the next ``take``, even if the table fills up."""
        for key in keys:
            self.add(key, 0)
