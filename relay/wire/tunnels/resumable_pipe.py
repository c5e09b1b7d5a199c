"""A byte stream that survives reconnects by buffering sent data until the peer acknowledges it.

Both sides count bytes rather than frames, so a new connection resumes at the exact byte, even within a frame.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from relay.errors import RemoteProtocolError

FLUSH_BYTES: Final = 131_072
"""Queued output is written as soon as it reaches this size, so that backpressure can take effect.

Smaller amounts wait for the end of the reactor iteration.
"""
FLUSH_BYTES_MAX: Final = 250_000
"""While the connection keeps up, batches have this size instead, so that a full read from a socket takes one write.

On a connection that fills up, the larger writes would delay the frames of other streams.
"""
SMOOTH_WRITES_MIN: Final = 8
"""A connection keeps up if it has taken this many complete batches without becoming full."""

Soon = Callable[[Callable[[], object]], object]
"""Schedules a function to run after the current callback."""


class ResumablePipe:
    """Batches writes to a connection, and resends unacknowledged bytes on the next connection.

    Attributes:
        ready: Whether more data may be written. This requires a writable connection, and fewer than ``kept_bytes_max``
            unacknowledged bytes.
        surplus_bytes: The bytes written since the connection reported that it is full.
    """

    __slots__ = (
        "_acked_offset",
        "_batch",
        "_batch_bytes",
        "_call_soon",
        "_flush_scheduled",
        "_is_connection_full",
        "_smooth_writes",
        "_unacked",
        "_unacked_bytes_max",
        "_write",
        "kept_bytes",
        "ready",
        "surplus_bytes",
    )

    def __init__(self, soon: Soon, kept_bytes_max: int) -> None:
        self.ready = False
        self.kept_bytes = self.surplus_bytes = 0
        self._call_soon = soon
        self._unacked_bytes_max = kept_bytes_max
        self._write: Callable[[bytes], object] | None = None
        self._is_connection_full = False
        self._flush_scheduled = False
        self._smooth_writes = 0
        """The number of complete batches since the connection was last full."""
        self._batch: list[bytes | memoryview] = []
        self._batch_bytes = 0
        self._unacked: deque[bytes] = deque()
        self._acked_offset = 0
        """The stream offset at which the retransmission buffer starts."""

    @property
    def attached(self) -> bool:
        """Whether there is a connection."""
        return self._write is not None

    def put(self, head: bytes, payload: bytes | memoryview = b"") -> None:
        """Queue a header and payload, to be written with the rest of this reactor iteration's output."""
        self._batch += (head, payload)
        self._batch_bytes += len(head) + len(payload)
        if self._batch_bytes >= FLUSH_BYTES and self._is_batch_complete():
            self._smooth_writes += 1
            self.flush()
        elif not self._flush_scheduled:
            self._flush_scheduled = True
            self._call_soon(self._scheduled_flush)

    def flush(self) -> None:
        """Write the queued data."""
        if not self._batch:
            return
        data = b"".join(self._batch)
        self._batch = []
        self._batch_bytes = 0

        self._unacked.append(data)
        self.kept_bytes += len(data)
        if self.kept_bytes >= self._unacked_bytes_max:
            self.ready = False

        if self._write is not None:
            if self._is_connection_full:
                self.surplus_bytes += len(data)
            self._write(data)

    def confirm(self, received: int) -> None:
        """Release data up to offset ``received``. Raises ``RemoteProtocolError`` if fewer bytes were sent."""
        newly_acked = received - self._acked_offset
        if newly_acked > self.kept_bytes:
            raise RemoteProtocolError("the other side confirms more than was sent")

        unacked = self._unacked
        while unacked and len(unacked[0]) <= newly_acked:
            size = len(unacked.popleft())
            newly_acked -= size
            self.kept_bytes -= size
            self._acked_offset += size
        self._update_ready()

    def attach(self, write: Callable[[bytes], object], received: int) -> None:
        """Attach a connection and resend from offset ``received``. Raises ``RemoteProtocolError``."""
        self.detach()
        if received < self._acked_offset:
            raise RemoteProtocolError("the peer requested bytes that it has already acknowledged")
        self.confirm(received)

        self._write = write
        self._is_connection_full = False
        self.surplus_bytes = 0
        resend = b"".join(self._unacked)[received - self._acked_offset :]
        if resend:
            write(resend)
        self._update_ready()

    def detach(self) -> None:
        """Detach the lost connection."""
        self._write = None
        self.ready = False

    def writable(self, yes: bool) -> None:
        """Record whether the connection can accept more data."""
        self._is_connection_full = not yes
        if yes:
            self.surplus_bytes = 0
        else:
            self._smooth_writes = 0
        self._update_ready()

    def _is_batch_complete(self) -> bool:
        """Return whether a batch that has reached ``FLUSH_BYTES`` must be written now."""
        return self._smooth_writes < SMOOTH_WRITES_MIN or self._batch_bytes >= FLUSH_BYTES_MAX

    def _update_ready(self) -> None:
        self.ready = (
            self._write is not None and not self._is_connection_full and self.kept_bytes < self._unacked_bytes_max
        )

    def _scheduled_flush(self) -> None:
        self._flush_scheduled = False
        self.flush()
