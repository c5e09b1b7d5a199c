"""Buffers a stream's writes and sends them together at the end of each reactor iteration.

A stream is "dirty" while it has buffered writes, and "blocked" while the kernel's send buffer is full::

    empty ──write──▶ dirty ──end of iteration, or 64 KiB──▶ sent ──kernel took all──▶ empty
                                                             └──kernel full──▶ blocked ──drained──▶ empty or dirty

As in Twisted, a streaming producer is paused while more than ``bufferSize`` bytes are buffered. With a ``bufferSize``
of 0, it is paused exactly while the stream is blocked.

While a stream is blocked, its writes accumulate in this module's buffer until uvloop calls ``resume_writing``. uvloop's
high-water and low-water marks are set to zero, so it makes that call only when its own buffer is empty.

A producer is resumed, and a connection is closed or half-closed, only after the output has drained. None of this ever
happens inside ``write``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import cast

from twisted.internet.interfaces import IProducer, IPushProducer

from relay.reactor.iteration import LoopIteration

#: Output is sent before the end of the iteration once it reaches this size, at which the system call is cheap
#: compared with the copy.
FLUSH_BYTES = 64 * 1024

#: Above this total size, large pieces are passed to ``writev`` instead of being joined.
JOIN_BYTES_MAX = 128 * 1024
_PIECE_BYTES_LARGE = 16 * 1024

_NOTHING: list[bytes] = []  # shared by all streams with nothing to send; never appended to


class CoalescedOutput(asyncio.Protocol):
    """Coalesces a stream's writes into one send per reactor iteration.

    Subclasses implement ``_drained``, and set ``_on_drain`` to have it called once all output has been sent.
    """

    #: Signals to protocols that they need not batch small writes themselves.
    joins_writes = True

    __slots__ = (
        "_blocked",
        "_on_drain",
        "_out",
        "_size",
        "_writable",
        "bufferSize",
        "connected",
        "producer",
        "producerPaused",
        "streamingProducer",
        "turn",
        "uv",
    )

    def __init__(self, turn: LoopIteration, uv: asyncio.Transport) -> None:
        self.turn = turn
        self.uv = uv
        self.connected = False
        self.producer: IProducer | None = None
        self.streamingProducer = False
        self.producerPaused = False
        self.bufferSize = FLUSH_BYTES
        self._out = _NOTHING
        self._size = 0  # bytes in _out; 0 exactly when there is nothing in it
        self._blocked = True  # until uvloop has the socket
        self._writable = False  # connected and not half-closed
        self._on_drain = False  # whether a producer or a close is waiting for the output to drain

    def write(self, data: bytes) -> None:
        """Buffer ``data`` until the end of the reactor iteration.

        Does nothing if the connection or its write side is closed. Raises ``TypeError`` unless ``data`` is bytes.
        """
        if not isinstance(data, bytes):
            raise TypeError("Data must be bytes")
        if not self._writable:
            return

        size = self._size
        if size:
            self._out.append(data)
        elif data:
            self._out = [data]
            turn = self.turn
            turn.dirty.append(self)
            if not turn.scheduled:
                turn.schedule()

        self._size = size = size + len(data)
        if size > self.bufferSize:
            self._overflow()

    def writeSequence(self, iovec: Iterable[bytes]) -> None:
        """Write all pieces of ``iovec``. Nothing is written if any piece is not bytes."""
        pieces = list(iovec)
        for piece in pieces:
            if not isinstance(piece, bytes):
                raise TypeError("Data must be bytes")
        self.write(b"".join(pieces))

    @property
    def unsent(self) -> int:
        """The number of written bytes that have not reached the kernel."""
        return self._size + self.uv.get_write_buffer_size()

    # Called at the end of the iteration, and by uvloop

    def flush(self) -> None:
        """Send the buffered data, unless the kernel's buffer is full.

        If everything was sent, resume the producer and carry on with any pending close.
        """
        if self._blocked:
            return

        size = self._size
        if size:
            out = self._out
            # Fast path for a single piece, inlined to save 60 ns per stream and iteration.
            if len(out) == 1:
                self._out = _NOTHING
                self._size = 0
                self.uv.write(out[0])
            else:
                self._send()

        if self._on_drain and self.connected and not self._blocked:
            self._drained()

    def pause_writing(self) -> None:
        """Record that the kernel's buffer is full. uvloop calls this from within its ``write``."""
        self._blocked = True
        if not self.bufferSize:
            self._pause_producer()

    def resume_writing(self) -> None:
        """Resume sending, now that uvloop's buffer is empty."""
        self._blocked = False
        self.flush()

    # Internals

    def _schedule_flush(self) -> None:
        turn = self.turn
        turn.dirty.append(self)
        if not turn.scheduled:
            turn.schedule()

    def _send(self) -> None:
        out = self._out
        size = self._size
        self._out = _NOTHING
        self._size = 0

        if len(out) == 1:
            self.uv.write(out[0])
        elif size <= JOIN_BYTES_MAX or size < len(out) * _PIECE_BYTES_LARGE:
            self.uv.write(b"".join(out))
        else:
            self.uv.writelines(out)

    def _overflow(self) -> None:
        if self._size >= FLUSH_BYTES and not self._blocked:
            self._send()

        if self.bufferSize:
            is_full = self.unsent > self.bufferSize
        else:
            is_full = self._blocked
        if is_full:
            self._pause_producer()

    def _pause_producer(self) -> None:
        if self.producer is not None and self.streamingProducer and not self.producerPaused:
            self.producerPaused = self._on_drain = True
            cast(IPushProducer, self.producer).pauseProducing()

    def _discard_output(self) -> None:
        self._out = _NOTHING
        self._size = 0
        self._writable = False

    def _drained(self) -> None:
        raise NotImplementedError
