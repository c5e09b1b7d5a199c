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
        "_consumed",
        "_credit",
        "_credited_at",
        "_end_delivered",
        "_final_kind",
        "_final_kind_sent",
        "_is_reader_paused",
        "_is_writer_paused",
        "_owner",
        "_peer_credit",
        "_queue",
        "_queued_bytes",
        "_remote_final_kind",
        "_undelivered",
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
        self._queued_bytes = 0
        self._is_writer_paused = False
        self._final_kind = self._final_kind_sent = 0
        """The kind of final frame (END or CLOSE) to send once the queue is empty.

        ``_final_kind_sent`` is the kind of final frame that has already been sent.
        """
        self._peer_credit = WINDOW_BYTES
        self._consumed = 0
        self._credited_at = 0.0
        self._undelivered: deque[bytes] = deque()
        self._is_reader_paused = False
        self._remote_final_kind = 0
        self._end_delivered = False

    def write(self, data: bytes) -> None:
        """Send ``data``; after ``end`` or ``close`` it is dropped."""
        size = len(data)
        owner = self._owner
        if self._final_kind or not size:
            return

        # Fast path: no stream has queued data.
        if size <= self._credit and size <= PAYLOAD_BYTES_MAX and owner.pipe.ready and not (self._queue or owner.turns):
            self._credit -= size
            owner.pipe.put(HEAD.pack(DATA, self.id, size), data)
            return

        view = memoryview(data)
        self._queue += [view[start : start + PAYLOAD_BYTES_MAX] for start in range(0, size, PAYLOAD_BYTES_MAX)]
        self._queued_bytes += size
        if self._credit:
            owner.turns[self] = None
            owner.pump()

        if self._queued_bytes >= QUEUE_BYTES and not self._is_writer_paused:
            self._is_writer_paused = True
            self.sink.writable(False)

    def end(self) -> None:
        """Half-close the stream: stop writing but continue reading."""
        if not self._final_kind:
            self._final_kind = END
            self._advance_shutdown()

    def close(self) -> None:
        """Close the stream after sending queued data. The sink receives no further calls."""
        if not self.over:
            self._final_kind = CLOSE
            self.sink = NOBODY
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
        self._is_reader_paused = True

    def resume(self) -> None:
        """Resume delivery, starting with any buffered data."""
        self._is_reader_paused = False
        undelivered = self._undelivered
        while undelivered and not self._is_reader_paused and not self.over:
            self._deliver(undelivered.popleft())
        self._advance_shutdown()

    # --- for the multiplexer ----------------------------------------------------------------------------------------

    def take(self, data: bytes) -> None:
        """Handle part of a DATA frame. Raises ``RemoteProtocolError``."""
        self._peer_credit -= len(data)
        if self._peer_credit < 0 or self._remote_final_kind:
            raise RemoteProtocolError("a stream received data beyond its window or after its end")

        undelivered = self._undelivered
        if not (self._is_reader_paused or undelivered):
            self._deliver(data)
        elif undelivered and len(undelivered[-1]) < SMALL_BYTES:
            undelivered[-1] += data
        else:
            undelivered.append(data)

    def take_last(self, kind: int) -> None:
        """Handle an END or CLOSE frame."""
        self._remote_final_kind = max(kind, self._remote_final_kind)
        if kind == CLOSE:
            self._drop_queue()
            self._final_kind_sent = END
        self._advance_shutdown()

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
        self._queued_bytes -= len(data)
        if self._queue and self._credit:
            self._owner.turns[self] = None
        self._owner.pipe.put(HEAD.pack(DATA, self.id, len(data)), data)

        if self._is_writer_paused and self._queued_bytes < QUEUE_BYTES:
            self._is_writer_paused = False
            self.sink.writable(True)
        if self._final_kind:
            self._advance_shutdown()

    def abandon(self, why: str) -> None:
        """Handle the permanent loss of the multiplexed connection.

        A stream that has already ended in both directions may still deliver its buffered data.
        """
        if not (self._remote_final_kind and self._final_kind_sent):
            self.finish(why)

    def finish(self, why: str) -> None:
        """Release the stream and notify the sink."""
        if self.over:
            return
        self.over = True
        self._drop_queue()
        self._undelivered.clear()
        self._owner.forget(self)
        sink = self.sink
        self.sink = NOBODY
        sink.closed(why)

    def _deliver(self, data: bytes) -> None:
        self._consumed += len(data)
        if self._consumed >= self.window >> 1:
            increase, self._credited_at = self._owner.growth(self.window, self._credited_at)
            credit = self._consumed + increase
            self._consumed = 0
            self.window += increase
            self._peer_credit += credit
            self._owner.pipe.put(HEAD.pack(CREDIT, self.id, credit))
        self.sink.data(data)

    def _drop_queue(self) -> None:
        self._final_kind = self._final_kind or END
        self._queue.clear()
        self._queued_bytes = 0
        self._owner.turns.pop(self, None)

    def _advance_shutdown(self) -> None:
        """Send or deliver a pending END or CLOSE once the data before it has drained."""
        if self.over:
            return
        if self._final_kind > self._final_kind_sent and not self._queue:
            self._final_kind_sent = self._final_kind
            self._owner.pipe.put(HEAD.pack(self._final_kind, self.id, 0))
        if self._remote_final_kind and not (self._undelivered or self._is_reader_paused or self._end_delivered):
            self._end_delivered = True
            self.sink.ended()
        if self._final_kind_sent == CLOSE or (self._final_kind_sent and self._end_delivered):
            self.finish("")
