"""Buffers a stream's writes and sends them together at the end of each reactor iteration.

States of the write side, by what stands between a write and the kernel::

    empty ──write──▶ dirty ──end of turn, or 64 KiB──▶ sent ──kernel took all──▶ empty
                                                        └────kernel full─────▶ blocked ──drained──▶ empty or dirty

A streaming producer is paused while more than ``bufferSize`` bytes wait here, as Twisted does it; with a ``bufferSize``
of 0 it is paused while blocked, however little waits, and otherwise not.

While blocked nothing is handed to uvloop: everything written waits here and is sent joined when uvloop reports that
its own buffer is empty (its limits are set to zero, so it reports exactly that).  "Drained" is the only moment at
which a producer is resumed, a half-close is sent or the connection is closed; it is never inside ``write``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import cast

from twisted.internet.interfaces import IProducer, IPushProducer

from relay.reactor import sending
from relay.reactor.iteration import LoopIteration

#: Joined output is sent without waiting for the end of the turn once it is this long: a pipe's worth, at which
#: the cost of the call is small beside the cost of the copy.
FLUSH_BYTES = 64 * 1024

#: Above this, and when the pieces are large, the pieces are handed over as they are (``writev``) instead of copied.
JOIN_BYTES_MAX = 128 * 1024
_PIECE_BYTES_LARGE = 16 * 1024

_NOTHING: list[bytes] = []  # shared by all streams with nothing to send; never appended to


class CoalescedOutput(asyncio.Protocol):
    """What is written to a stream in one turn, sent in one piece at its end.

    Subclasses say what happens when the output has drained, if ``_on_drain`` is set.
    """

    #: Says to programs that need not join small writes themselves that this is done here.
    joins_writes = True

    __slots__ = (
        "_blocked",
        "_descriptor",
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
        self._descriptor = -1  # while compiled code may send to the socket itself; uvloop closes it after ``_drop``
        self._writable = False  # connected and not half-closed
        self._on_drain = False  # whether anybody waits for the output to have drained: a producer, or a close

    def write(self, data: bytes) -> None:
        """Send ``data`` at the end of the turn, joined with everything else that is written to this stream.

        Ignored when the connection is lost or its write side is closed.  Raises ``TypeError`` for anything but bytes.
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
        """Send the pieces of ``iovec``, as ``write`` does; nothing is sent if one of them is not bytes."""
        pieces = list(iovec)
        for piece in pieces:
            if not isinstance(piece, bytes):
                raise TypeError("Data must be bytes")
        self.write(b"".join(pieces))

    @property
    def unsent(self) -> int:
        """Bytes written and not yet taken by the kernel."""
        return self._size + self.uv.get_write_buffer_size()

    # The end of the turn, and uvloop

    def flush(self) -> None:
        """Send what was written, unless the kernel is full; then do what waited for that."""
        if self._blocked:
            return
        size = self._size
        if size:
            out = self._out
            # Fast path: one piece; in here, as a call for each stream of each turn would cost 60 ns.
            # Its twin is in _sending.c.
            if len(out) == 1:
                self._out = _NOTHING
                self._size = 0
                self.uv.write(out[0])
            else:
                self._send()
        if self._on_drain and self.connected and not self._blocked:
            self._drained()

    def pause_writing(self) -> None:
        """Note that the kernel did not take everything (uvloop calls this inside of its ``write``)."""
        self._blocked = True
        if not self.bufferSize:
            self._pause_producer()

    def resume_writing(self) -> None:
        """Go on: the kernel has taken everything that uvloop had."""
        self._blocked = False
        self.flush()

    # Inside

    def _touch(self) -> None:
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
        if self.unsent > self.bufferSize if self.bufferSize else self._blocked:
            self._pause_producer()

    def _pause_producer(self) -> None:
        if self.producer is not None and self.streamingProducer and not self.producerPaused:
            self.producerPaused = self._on_drain = True
            cast(IPushProducer, self.producer).pauseProducing()

    def _drop(self) -> None:
        self._out = _NOTHING
        self._size = 0
        self._writable = False
        self._descriptor = -1

    def _drained(self) -> None:
        raise NotImplementedError


if sending.prepare is not None:
    sending.prepare(CoalescedOutput, _NOTHING)
