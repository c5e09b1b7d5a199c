"""Measures a transfer's speed on each path, so that it can leave a direct path that is slower than the node.

That happens if UDP is throttled, or if the network is so fast that handling each datagram in Python is the limit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

SAMPLE_BYTES: Final = 8_388_608
SAMPLE_S: Final = 5.0
"""A direct path is judged after this time or ``SAMPLE_BYTES``, by when it has reached its speed."""
NODE_ADVANTAGE_MIN: Final = 1.25
"""Relaying costs the node bandwidth, so it must be this many times as fast."""


class PathSpeed:
    """The acknowledged bytes of one path, and the time during which it had pieces in flight."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._bytes = 0.0
        self._busy_s = 0.0
        self._updated_at = 0.0
        self._pieces_in_flight = 0

    @property
    def bytes_per_s(self) -> float:
        """The recent speed, or 0 if it is unknown."""
        return self._bytes / self._busy_s if self._busy_s else 0.0

    @property
    def has_full_sample(self) -> bool:
        """Whether the path has been used for long enough to judge it."""
        return self._bytes >= SAMPLE_BYTES or self._busy_s >= SAMPLE_S

    @contextmanager
    def measuring(self, piece_bytes: int) -> Iterator[None]:
        """Count a piece that is in flight during the ``with`` block."""
        if not self._pieces_in_flight:
            self._updated_at = self._clock()
        self._pieces_in_flight += 1
        try:
            yield
        finally:
            self._pieces_in_flight -= 1

        now = self._clock()
        self._bytes += piece_bytes
        self._busy_s += now - self._updated_at
        self._updated_at = now
        if self._busy_s > 2 * SAMPLE_S:  # Older measurements fade.
            self._bytes /= 2
            self._busy_s /= 2


def is_node_faster(node: PathSpeed, direct: PathSpeed) -> bool:
    """Return whether the next chunk should go through the node although a direct path is open."""
    return direct.has_full_sample and node.bytes_per_s > NODE_ADVANTAGE_MIN * direct.bytes_per_s
