"""One flow-controlled stream within a multiplexed tunnel connection.

The object that reads and writes a stream is called its *sink*. In each direction, a window limits the number of bytes
in flight. As the sink consumes data, the receiver grants *credit*, which allows the sender to send more. A slow reader
therefore stalls only its own stream. As in QUIC implementations, a window that is used up within a few round trips is
doubled.

A stream finishes when both sides have ended and all data is delivered, when one side closes it, or on a reset.
"""

from __future__ import annotations

from collections import deque
from typing import Final, Protocol

from relay.errors import RemoteProtocolError
from relay.wire.tunnels.frames import (
    CLOSE,
    CREDIT,
    DATA,
    END,
    HEAD,
    PAYLOAD_BYTES_MAX,
    RESET,
    WHY_BYTES_MAX,
    WINDOW_BYTES,
)
from relay.wire.tunnels.resumable_pipe import ResumablePipe

QUEUE_BYTES: Final = 65_536
"""The sink is asked to stop writing while this many bytes are queued."""
SMALL_BYTES: Final = 1024
"""While a sink is paused, small chunks are joined up to this size, to limit the overhead of buffering them."""


class Sink(Protocol):
    """Receives a stream's data and events."""

    def data(self, data: bytes) -> None:
        """Handle received bytes."""

    def ended(self) -> None:
        """Handle the end of the peer's data (half-close)."""

    def closed(self, why: str) -> None:
        """Handle a close that the sink did not initiate. ``why`` is '' if all data was delivered."""

    def writable(self, yes: bool) -> None:
        """Resume writing if ``yes``, and otherwise pause."""


class StreamOwner(Protocol):
    """The multiplexer interface that a stream uses."""

    pipe: ResumablePipe
    turns: dict[Stream, None]
    """The streams that have both data and credit, in round-robin order."""

    def pump(self) -> None:
        """Send the streams' queued data until the connection can accept no more."""

    def growth(self, window: int, since: float) -> tuple[int, float]:
        """Return the number of bytes by which a stream's window should grow, and the current time.

        A stream calls this each time it has consumed half of its ``window``. ``since`` is the time that its previous
        call returned, so it shows how quickly that half was consumed.
        """

    def forget(self, stream: Stream) -> None:
        """Remove a finished stream."""


class NullSink:
    """A sink that ignores everything, used while no real sink is attached to a stream."""

    def data(self, data: bytes) -> None:
        """Discard the data."""

    def ended(self) -> None:
        """Ignore the half-close."""

    def closed(self, why: str) -> None:
        """Ignore the close."""

    def writable(self, yes: bool) -> None:
        """Ignore the flow control signal."""


NOBODY: Final = NullSink()


class Stream:
    """A bidirectional byte stream.

    Its user (the sink) calls ``write``, ``end``, ``close``, ``reset``, ``pause`` and ``resume``. The multiplexer calls
    the other methods.
    """

    __slots__ = (
        "_allowed",
        "_consumed",
        "_credit",
        "_credited_at",
        "_end_delivered",
        "_held",
        "_last",
        "_last_sent",
        "_owner",
        "_paused",
        "_queue",
        "_queued",
        "_remote_final_kind",
        "_stopped",
        "id",
        "over",
        "sink",
        "window",
    )

    def __init__(self, owner: StreamOwner, id_: int, sink: Sink = NOBODY) -> None:
        self.id = id_
        self.sink = sink
        self.over = False
        self.window = WINDOW_BYTES
        self._owner = owner
        self._credit = WINDOW_BYTES
        self._queue: deque[memoryview] = deque()
        self._queued = 0
        self._stopped = False
        self._last = self._last_sent = 0
        """The kind of final frame (END or CLOSE) to send once the queue is empty.

        ``_last_sent`` is the kind of final frame that has already been sent.
        """
        self._allowed = WINDOW_BYTES
        self._consumed = 0
        self._credited_at = 0.0
        self._held: deque[bytes] = deque()
        self._paused = False
        self._remote_final_kind = 0
        self._end_delivered = False

    def write(self, data: bytes) -> None:
        """Send ``data``; after ``end`` or ``close`` it is dropped."""
        size, owner = len(data), self._owner
        if self._last or not size:
            return
        # Fast path: no stream has queued data.
        if size <= self._credit and size <= PAYLOAD_BYTES_MAX and owner.pipe.ready and not (self._queue or owner.turns):
            self._credit -= size
            owner.pipe.put(HEAD.pack(DATA, self.id, size), data)
            return
        view = memoryview(data)
        self._queue += [view[at : at + PAYLOAD_BYTES_MAX] for at in range(0, size, PAYLOAD_BYTES_MAX)]
        self._queued += size
        if self._credit:
            owner.turns[self] = None
            owner.pump()
        if self._queued >= QUEUE_BYTES and not self._stopped:
            self._stopped = True
            self.sink.writable(False)

    def end(self) -> None:
        """Half-close the stream: stop writing but continue reading."""
        if not self._last:
            self._last = END
            self._settle()

    def close(self) -> None:
        """Close the stream after sending queued data. The sink receives no further calls."""
        if not self.over:
            self._last, self.sink = CLOSE, NOBODY
            self.resume()

    def reset(self, why: str) -> None:
        """Abort both directions immediately. The sink receives no further calls."""
        if not self.over:
            text = why.encode()[:WHY_BYTES_MAX]
            self._owner.pipe.put(HEAD.pack(RESET, self.id, len(text)), text)
            self.sink = NOBODY
            self.finish(why)

    def pause(self) -> None:
        """Stop delivering data to the sink until ``resume``."""
        self._paused = True

    def resume(self) -> None:
        """Resume delivery, starting with any buffered data."""
        self._paused = False
        held = self._held
        while held and not self._paused and not self.over:
            self._deliver(held.popleft())
        self._settle()

    # --- for the multiplexer ----------------------------------------------------------------------------------------

    def take(self, data: bytes) -> None:
        """Handle part of a DATA frame. Raises ``RemoteProtocolError``."""
        self._allowed -= len(data)
        if self._allowed < 0 or self._remote_final_kind:
            raise RemoteProtocolError("a stream received data beyond its window or after its end")
        held = self._held
        if not (self._paused or held):
            self._deliver(data)
        elif held and len(held[-1]) < SMALL_BYTES:
            held[-1] += data
        else:
            held.append(data)

    def take_last(self, kind: int) -> None:
        """Handle an END or CLOSE frame."""
        self._remote_final_kind = max(kind, self._remote_final_kind)
        if kind == CLOSE:
            self._drop_queue()
            self._last_sent = END
        self._settle()

    def take_credit(self, amount: int) -> None:
        """Handle a CREDIT frame."""
        self._credit += amount
        if self._queue and self._credit:
            self._owner.turns[self] = None
            self._owner.pump()

    def send_some(self) -> None:
        """Send one frame from the queue."""
        data = self._queue.popleft()
        if len(data) > self._credit:
            self._queue.appendleft(data[self._credit :])
            data = data[: self._credit]
        self._credit -= len(data)
        self._queued -= len(data)
        if self._queue and self._credit:
            self._owner.turns[self] = None
        self._owner.pipe.put(HEAD.pack(DATA, self.id, len(data)), data)
        if self._stopped and self._queued < QUEUE_BYTES:
            self._stopped = False
            self.sink.writable(True)
        if self._last:
            self._settle()

    def abandon(self, why: str) -> None:
        """Handle the permanent loss of the multiplexed connection.

        A stream that has already ended in both directions may still deliver its buffered data.
        """
        if not (self._remote_final_kind and self._last_sent):
            self.finish(why)

    def finish(self, why: str) -> None:
        """Release the stream and notify the sink."""
        if self.over:
            return
        self.over = True
        self._drop_queue()
        self._held.clear()
        self._owner.forget(self)
        sink, self.sink = self.sink, NOBODY
        sink.closed(why)

    def _deliver(self, data: bytes) -> None:
        self._consumed += len(data)
        if self._consumed >= self.window >> 1:
            more, self._credited_at = self._owner.growth(self.window, self._credited_at)
            amount, self._consumed = self._consumed + more, 0
            self.window += more
            self._allowed += amount
            self._owner.pipe.put(HEAD.pack(CREDIT, self.id, amount))
        self.sink.data(data)

    def _drop_queue(self) -> None:
        self._last = self._last or END
        self._queue.clear()
        self._queued = 0
        self._owner.turns.pop(self, None)

    def _settle(self) -> None:
        """Send or deliver a pending END or CLOSE once the data before it has drained."""
        if self.over:
            return
        if self._last > self._last_sent and not self._queue:
            self._last_sent = self._last
            self._owner.pipe.put(HEAD.pack(self._last, self.id, 0))
        if self._remote_final_kind and not (self._held or self._paused or self._end_delivered):
            self._end_delivered = True
            self.sink.ended()
        if self._last_sent == CLOSE or (self._last_sent and self._end_delivered):
            self.finish("")


# Former names, kept for compatibility.
Nobody = NullSink
Owner = StreamOwner
