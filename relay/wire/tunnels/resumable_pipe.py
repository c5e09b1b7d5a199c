"""Bytes that outlive a connection: what was written is kept until the other side has confirmed it.

Frames play no part here. Both sides count bytes, and a new connection goes on at the very byte where the old one
broke, in the middle of a frame if need be.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from relay.errors import RemoteProtocolError

FLUSH_BYTES: Final = 131_072
"""So much is written without waiting for the end of the turn, so that the connection can say that it is full."""

Soon = Callable[[Callable[[], object]], object]
"""Calls a function after what is running now."""


class ResumablePipe:
    """``ready``: there is a connection, it takes more, and less than ``kept_bytes_max`` are unconfirmed.
    ``surplus_bytes``: what was written since the connection has said that it is full."""

    __slots__ = (
        "_confirmed", "_due", "_full", "_kept", "_kept_bytes_max", "_out", "_out_bytes", "_soon", "_write",
        "kept_bytes", "ready", "surplus_bytes",
    )  # fmt: skip

    def __init__(self, soon: Soon, kept_bytes_max: int) -> None:
        self.ready = False
        self.kept_bytes = self.surplus_bytes = 0
        self._soon = soon
        self._kept_bytes_max = kept_bytes_max
        self._write: Callable[[bytes], object] | None = None
        self._full = False
        self._due = False
        self._out: list[bytes | memoryview] = []
        self._out_bytes = 0
        self._kept: deque[bytes] = deque()
        self._confirmed = 0
        """Where in all that was ever written ``_kept`` begins."""

    @property
    def attached(self) -> bool:
        """Whether there is a connection."""
        return self._write is not None

    def put(self, head: bytes, payload: bytes | memoryview = b"") -> None:
        """Send both, with whatever else this turn brings."""
        self._out += (head, payload)
        self._out_bytes += len(head) + len(payload)
        if self._out_bytes >= FLUSH_BYTES:
            self.flush()
        elif not self._due:
            self._due = True
            self._soon(self._at_turn_end)

    def flush(self) -> None:
        """Write what was put."""
        if not self._out:
            return
        data = b"".join(self._out)
        self._out, self._out_bytes = [], 0
        self._kept.append(data)
        self.kept_bytes += len(data)
        if self.kept_bytes >= self._kept_bytes_max:
            self.ready = False
        if self._write is not None:
            if self._full:
                self.surplus_bytes += len(data)
            self._write(data)

    def confirm(self, received: int) -> None:
        """The other side has so many bytes. Raises ``RemoteProtocolError`` when that cannot be."""
        count = received - self._confirmed
        if count > self.kept_bytes:
            raise RemoteProtocolError("the other side confirms more than was sent")
        kept = self._kept
        while kept and len(kept[0]) <= count:
            size = len(kept.popleft())
            count -= size
            self.kept_bytes -= size
            self._confirmed += size
        self._look()

    def attach(self, write: Callable[[bytes], object], received: int) -> None:
        """Go on with ``write``, from where the other side has ``received``. Raises ``RemoteProtocolError``."""
        self.detach()
        if received < self._confirmed:
            raise RemoteProtocolError("the other side asks for bytes that it has confirmed")
        self.confirm(received)
        self._write, self._full, self.surplus_bytes = write, False, 0
        again = b"".join(self._kept)[received - self._confirmed :]
        if again:
            write(again)
        self._look()

    def detach(self) -> None:
        """The connection is gone."""
        self._write = None
        self.ready = False

    def writable(self, yes: bool) -> None:
        """The connection takes more, or not."""
        self._full = not yes
        if yes:
            self.surplus_bytes = 0
        self._look()

    def _look(self) -> None:
        self.ready = self._write is not None and not self._full and self.kept_bytes < self._kept_bytes_max

    def _at_turn_end(self) -> None:
        self._due = False
        self.flush()
