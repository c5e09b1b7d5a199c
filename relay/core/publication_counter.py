"""Counts publications by channel, while an operator is watching their rates.

The C fast path does not report its publications individually. It looks up the subscribers once for a whole batch, and
then adds the size of the batch to the node's totals. This module therefore calculates the size of a batch from how much
those totals have increased. The calculation happens when the next publication arrives, or at the end of the reactor
iteration.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from relay.wire.kinds import PUBLISH

CHANNELS_MAX: Final = 1000
"""The number of channels that are counted at a time."""

Key = tuple[str, str]
"""A realm and a channel."""


class PublicationCounter:
    """Counts the publications that this process accepts from its clients and its APIs.

    Args:
        frames_in: The node's totals of received frames, by kind.
        paths: The number of messages that each code path has handled. ``paths[0]`` is the count for the C fast path.
        at_turn_end: Calls a function at the end of the current reactor iteration.
    """

    __slots__ = ("_at_turn_end", "_batch", "_counts", "_frames_in", "_path_counts")

    def __init__(
        self, frames_in: Sequence[int], paths: Sequence[int], at_turn_end: Callable[[Callable[[], None]], object]
    ) -> None:
        self._frames_in = frames_in
        self._path_counts = paths
        self._at_turn_end = at_turn_end
        self._counts: dict[Key, int] = {}
        self._batch: tuple[Key, int, int] | None = None

    def add(self, key: Key, count: int = 1) -> None:
        """Count publications to a channel."""
        counts = self._counts
        if key in counts:
            counts[key] += count
        elif len(counts) < CHANNELS_MAX:
            counts[key] = count

    def begin_batch(self, key: Key) -> None:
        """Note that the fast path is starting a batch for a channel."""
        if self._batch is None:
            self._at_turn_end(self.end_batch)
        else:
            self.end_batch()
        self._batch = key, self._frames_in[PUBLISH], self._path_counts[0]

    def end_batch(self, later: int = 0) -> None:
        """Add the size of the fast path's most recent batch to the count of its channel.

        Args:
            later: The number of publications that arrived after the batch but are already included in ``frames_in``.
        """
        if self._batch is not None:
            key, received_before, fast_path_before = self._batch
            self._batch = None

            # Both totals can overcount, so use the smaller. ``frames_in`` includes rejected publications, and
            # ``paths[0]`` includes calls and pushes.
            count = min(self._frames_in[PUBLISH] - received_before - later, self._path_counts[0] - fast_path_before)
            if count > 0:
                self.add(key, count)

    def take(self) -> dict[Key, int]:
        """Return the counts, and start again with an empty table."""
        self.end_batch()
        counts, self._counts = self._counts, {}
        return counts

    def reserve(self, keys: Sequence[Key]) -> None:
        """Make sure that these channels are counted until the next ``take``, even if the table fills up."""
        for key in keys:
            self.add(key, 0)
