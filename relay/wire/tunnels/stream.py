"""One connection inside of a carrier.

Each direction has a window: the sender may have so many bytes under way, and the receiver gives credit for what its
sink has taken. So a reader that is slow stops its own stream and no other. A window that is used up within a few round
trips is what limits the stream, and is doubled (as QUIC's implementations do it).

A stream is over when both sides have ended and all is delivered, when one side closes it, or at once by a reset.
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
"""While more than this waits to be sent, the sink is asked to write no more."""
SMALL_BYTES: Final = 1024
"""What is held for a paused sink is joined up to this size: a window of single bytes would take many times its size."""


class Sink(Protocol):
    """Who uses a stream."""

    def data(self, data: bytes) -> None:
        """Bytes came."""

    def ended(self) -> None:
        """The other side writes no more."""

    def closed(self, why: str) -> None:
        """The stream is over, and not by the sink's own ``close`` or ``reset``. ``why`` is '' if all was delivered."""

    def writable(self, yes: bool) -> None:
        """It may write again, or should stop."""


class StreamOwner(Protocol):
    """What a stream needs of its multiplexer."""

    pipe: ResumablePipe
    turns: dict[Stream, None]
    """The streams that have something to send and credit for it, in the order of their turns."""

    def pump(self) -> None:
        """Send what waits, as far as the pipe takes it."""

    def growth(self, window: int, since: float) -> tuple[int, float]:
        """By how much a window may grow whose half was used ``since`` then; and the time."""

    def forget(self, stream: Stream) -> None:
        """It is over."""


class NullSink:
    """The sink of a stream that has none yet, or none any more."""

    def data(self, data: bytes) -> None:
        """Dropped."""

    def ended(self) -> None:
        """Nobody cares."""

    def closed(self, why: str) -> None:
        """Nobody cares."""

    def writable(self, yes: bool) -> None:
        """Nobody writes."""


NOBODY: Final = NullSink()


class Stream:
    """The first methods are for its sink, those from ``take`` on for the multiplexer."""

    __slots__ = (
        "_allowed", "_credit", "_credited_at", "_held", "_last", "_last_sent", "_owner", "_paused", "_queue",
        "_queued", "_stopped", "_taken", "_their_last", "_told", "id", "over", "sink", "window",
    )  # fmt: skip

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
        """END or CLOSE: what is to follow the queue, and what has."""
        self._allowed = WINDOW_BYTES
        self._taken = 0
        self._credited_at = 0.0
        self._held: deque[bytes] = deque()
        self._paused = False
        self._their_last = 0
        self._told = False

    def write(self, data: bytes) -> None:
        """Send ``data``; after ``end`` or ``close`` it is dropped."""
        size, owner = len(data), self._owner
        if self._last or not size:
            return
        # Fast path: nobody waits.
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
        """Write no more, and go on reading."""
        if not self._last:
            self._last = END
            self._settle()

    def close(self) -> None:
        """Send what was written, and be done; the sink hears nothing more."""
        if not self.over:
            self._last, self.sink = CLOSE, NOBODY
            self.resume()

    def reset(self, why: str) -> None:
        """End both directions at once; the sink hears nothing more."""
        if not self.over:
            text = why.encode()[:WHY_BYTES_MAX]
            self._owner.pipe.put(HEAD.pack(RESET, self.id, len(text)), text)
            self.sink = NOBODY
            self.finish(why)

    def pause(self) -> None:
        """Give the sink nothing until ``resume``."""
        self._paused = True

    def resume(self) -> None:
        """Give the sink what has come meanwhile."""
        self._paused = False
        held = self._held
        while held and not self._paused and not self.over:
            self._deliver(held.popleft())
        self._settle()

    # --- for the multiplexer ----------------------------------------------------------------------------------------

    def take(self, data: bytes) -> None:
        """A part of DATA came. Raises ``RemoteProtocolError``."""
        self._allowed -= len(data)
        if self._allowed < 0 or self._their_last:
            raise RemoteProtocolError("more data than a stream's window allows, or behind its end")
        held = self._held
        if not (self._paused or held):
            self._deliver(data)
        elif held and len(held[-1]) < SMALL_BYTES:
            held[-1] += data
        else:
            held.append(data)

    def take_last(self, kind: int) -> None:
        """END or CLOSE came."""
        self._their_last = max(kind, self._their_last)
        if kind == CLOSE:
            self._drop_queue()
            self._last_sent = END
        self._settle()

    def take_credit(self, amount: int) -> None:
        """CREDIT came."""
        self._credit += amount
        if self._queue and self._credit:
            self._owner.turns[self] = None
            self._owner.pump()

    def send_some(self) -> None:
        """It is this stream's turn: one frame."""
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
        """The carrier has ended. A stream that lacks nothing but a reader for its last bytes waits for that."""
        if not (self._their_last and self._last_sent):
            self.finish(why)

    def finish(self, why: str) -> None:
        """It is over; the sink is told."""
        if self.over:
            return
        self.over = True
        self._drop_queue()
        self._held.clear()
        self._owner.forget(self)
        sink, self.sink = self.sink, NOBODY
        sink.closed(why)

    def _deliver(self, data: bytes) -> None:
        self._taken += len(data)
        if self._taken >= self.window >> 1:
            more, self._credited_at = self._owner.growth(self.window, self._credited_at)
            amount, self._taken = self._taken + more, 0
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
        """Send and tell the ends whose time has come."""
        if self.over:
            return
        if self._last > self._last_sent and not self._queue:
            self._last_sent = self._last
            self._owner.pipe.put(HEAD.pack(self._last, self.id, 0))
        if self._their_last and not (self._held or self._paused or self._told):
            self._told = True
            self.sink.ended()
        if self._last_sent == CLOSE or (self._last_sent and self._told):
            self.finish("")


# Former names, kept for compatibility.
Nobody = NullSink
Owner = StreamOwner
