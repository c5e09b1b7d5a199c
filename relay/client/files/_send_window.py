"""Adapts a transfer's window and piece size to the speed of the path.

On a slow link, a large window would delay the client's other messages for a long time, and a large piece would hide
that the transfer is making progress.
"""

from __future__ import annotations

from collections import deque
from typing import Final

INITIAL_BYTES: Final = 65_536
HISTORY_S: Final = 2.0
PIECES_PER_WINDOW: Final = 8


class SendWindow:
    """Allows ``INITIAL_BYTES`` in flight, plus whatever was acknowledged in the last ``HISTORY_S`` seconds.

    The window therefore doubles with each round trip until the path is full.
    """

    def __init__(self) -> None:
        self.size_bytes = INITIAL_BYTES
        self._acks: deque[tuple[float, int]] = deque()

    def record_ack(self, piece_bytes: int, now: float) -> None:
        """Update ``size_bytes`` after a piece has been acknowledged."""
        self._acks.append((now, piece_bytes))
        self.size_bytes += piece_bytes
        while self._acks[0][0] < now - HISTORY_S:
            _, expired_bytes = self._acks.popleft()
            self.size_bytes -= expired_bytes

    @property
    def piece_bytes(self) -> int:
        """The largest piece that suits the current window."""
        return self.size_bytes // PIECES_PER_WINDOW
