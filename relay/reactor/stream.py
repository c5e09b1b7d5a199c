"""A stream connection: a Twisted transport on one side, a protocol of uvloop's native transport on the other.

::

    uvloop ──data_received──▶ Stream ──dataReceived──▶ protocol          one call in between
    uvloop ◀──write (joined)── Stream ◀──write──────── protocol

Life of a connection.  Whatever ends it, ``connectionLost`` of the protocol comes from one place, uvloop's
``connection_lost``, in a later turn than the cause and never inside one of our methods::

    peer's FIN, abortConnection, an error of the application ──┐
    loseConnection ──drained──▶ close ─────────────────────────┴──▶ connection_lost ──▶ protocol.connectionLost

The reason is the first line that fits: what was noted when the end was decided (aborted, the application's error);
no error from uvloop: ``ConnectionDone``; else ``ConnectionLost``.
"""
# ruff: noqa: N802, N803 - the names of methods and arguments are Twisted's

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast

from twisted.internet import main
from twisted.internet.error import ConnectionAborted
from twisted.internet.interfaces import (
    IConsumer,
    IHalfCloseableProtocol,
    ILoggingContext,
    IProducer,
    IPullProducer,
    IPushProducer,
    ISystemHandle,
)
from twisted.internet.protocol import Protocol
from twisted.python import log
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.reactor.handle import BorrowedSocket, borrowed, log_prefix_of
from relay.reactor.iteration import LoopIteration
from relay.reactor.writer import CoalescedOutput

if TYPE_CHECKING:
    from relay.reactor.uv import UvReactor

_DONE = Failure(main.CONNECTION_DONE)
_LOST = Failure(main.CONNECTION_LOST)

#: A protocol gets so much in one turn, then the other sockets come first: uvloop would read up to 32 times 256 KB in a
#: row, as long as the peer keeps up, and nobody else would be served meanwhile.
READ_BYTES = 64 * 1024

_LINGER_NONE = struct.pack("ii", 1, 0)  # close with a reset and drop what is not sent: l_onoff 1, l_linger 0


@implementer(IConsumer, IPushProducer, ISystemHandle, ILoggingContext)
class Stream(CoalescedOutput):
    """A Twisted transport for a connected socket of any family. Subclasses implement the address family.

    Public attributes have the same names as in Twisted's own transports, because programs read them.

    Attributes:
        owner: The port that accepted the connection or the connector that made it, or None if it was adopted.
        sessionno: The connection's number among those of its port.
    """

    __slots__ = (
        "__weakref__", "_eof", "_held", "_reason", "_write_ending", "disconnected", "disconnecting", "owner",
        "protocol", "reading", "sessionno",
    )  # fmt: skip

    def __init__(self, turn: LoopIteration, uv: asyncio.Transport, owner: Any) -> None:
        super().__init__(turn, uv)
        self.protocol: Protocol | None = None
        self.disconnected = False
        self.disconnecting = False
        self._write_ending = False
        self._reason: Failure | None = None  # why the connection is being ended, once that is decided
        self.owner = owner
        self.sessionno = 0
        self.reading = True
        self._eof = False
        self._held: NativeProtocolProxy | ReadBacklog | None = None

    # What uvloop calls (asyncio.Protocol)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Take uvloop's transport; if uvloop accepted the connection, ask the port for a protocol."""
        before, self.uv = self.uv, cast(asyncio.Transport, transport)
        if before is UNOPENED:
            protocol = self.owner.accepted(self)
            if protocol is not None:
                self.open(protocol)
        elif before.is_closing():
            self.uv.abort()
        if self.protocol is None:
            self.uv.abort()  # refused, or lost already
        else:
            self._ready()

    def data_received(self, data: bytes) -> None:
        """Give ``data`` to the protocol, what is too much for one turn in portions; its errors close the connection."""
        if len(data) >= READ_BYTES and self._held is None:
            self.uv.pause_reading()
            self._held = ReadBacklog(self, data)
            data = data[:READ_BYTES]
        turn = self.turn
        turn.speaker = self
        try:
            self.protocol.dataReceived(data)  # type: ignore[union-attr]  # there is one as long as there is data
        except BaseException:  # noqa: BLE001 - any error of the application closes its connection
            self.fail(Failure())
        turn.speaker = None

    def eof_received(self) -> bool:
        """Tell a half-closeable protocol, or end the connection; what is not sent is dropped then, as in Twisted."""
        self._eof = True
        self.reading = False
        half = IHalfCloseableProtocol(self.protocol, None)
        if half is None:
            self._descriptor = -1
            self.uv.abort()
        else:
            try:
                half.readConnectionLost()
            except BaseException:  # noqa: BLE001 - any error of the application closes its connection
                self.fail(Failure())
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell the protocol; uvloop closes the descriptor as soon as this returns."""
        self.connectionLost(_DONE if exc is None else _LOST)

    # The life of the connection

    def open(self, protocol: Protocol) -> None:
        """Begin to serve ``protocol`` over the socket; an error of its ``makeConnection`` closes the connection."""
        self.protocol = protocol
        self.connected = self._writable = True
        turn = self.turn
        turn.reactor.opened(self)
        speaker, turn.speaker = turn.speaker, self
        try:
            protocol.makeConnection(self)
        except BaseException:  # noqa: BLE001 - any error of the application closes its connection
            self.fail(Failure())
        turn.speaker = speaker

    def _ready(self) -> None:
        # Output may flow, now that uvloop has the socket; a pause that was asked for meanwhile must be kept.
        self.uv.set_write_buffer_limits(high=0)
        self._blocked = False
        if self._size or self._on_drain:
            self._touch()
        self._held = self._hold()

    def _hold(self) -> NativeProtocolProxy | None:
        # Returns whoever has to face uvloop in our place.
        return None if self.reading else PausedProtocol(self)

    def connectionLost(self, reason: Failure) -> None:
        """Give up the connection now: tell the producer, then the protocol.  Does nothing the second time."""
        if self.disconnected:
            return
        self.disconnected = True
        self.connected = self.reading = False
        self._drop()
        turn = self.turn
        turn.reactor.closed(self)
        if self._reason is None or not self._reason.check(ConnectionAborted):
            self._shutdown(socket.SHUT_RDWR)  # FIN now, and also when another process has a copy of the descriptor
        self.uv.abort()
        self._held = None
        producer, self.producer = self.producer, None
        protocol, self.protocol = self.protocol, None
        speaker, turn.speaker = turn.speaker, self
        try:
            if producer is not None:
                producer.stopProducing()
            if protocol is not None:
                protocol.connectionLost(self._reason or reason)
        except BaseException:  # noqa: BLE001 - logged: there is no connection left to close
            log.err(None, "while a connection was being lost")
        turn.speaker = speaker

    def abortConnection(self) -> None:
        """Close at once with a reset; what is not sent is dropped.  The reason is ``ConnectionAborted``."""
        if self.disconnected or self._reason is not None:
            return
        self._end(Failure(ConnectionAborted()))

    def fail(self, failure: Failure) -> None:
        """Log ``failure``, an error of the application, and close at once with it as the reason."""
        log.err(failure)
        self._end(failure)

    def _end(self, reason: Failure) -> None:
        self._reason = reason
        self.reading = False
        self._drop()
        if reason.check(ConnectionAborted):
            handle = borrowed(self.uv)
            if handle is not None:
                with suppress(OSError):  # the peer was faster
                    handle.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_NONE)
        self.uv.abort()

    # IPushProducer: the reading side

    def pauseProducing(self) -> None:
        """Stop reading; what the peer sends stays in the kernel."""
        self.stopReading()

    def resumeProducing(self) -> None:
        """Read again, unless the connection is being closed."""
        if not self.disconnecting:
            self.startReading()

    def stopProducing(self) -> None:
        """Close the connection."""
        self.loseConnection()

    def stopReading(self) -> None:
        """Stop reading."""
        self.reading = False
        self.uv.pause_reading()

    def startReading(self) -> None:
        """Read again; what was caught while uvloop was starting comes first."""
        if not self.connected or self._eof or self.reading or self._reason is not None:
            return
        self.reading = True
        held = self._held
        if held is None:
            self.uv.resume_reading()
        else:
            self.turn.loop.call_soon(held.release)

    @property
    def waiting(self) -> bool:
        """Whether there is output that the kernel has not taken."""
        return self.connected and self.unsent > 0

    # Writing and closing (ITransport, IConsumer)

    def loseConnection(self, _connDone: object = None) -> None:
        """Close once everything is sent and no producer is waiting; nothing more is read from now on."""
        if self.connected and not self.disconnecting:
            self.disconnecting = True
            self._on_drain = True
            self.stopReading()
            self._touch()

    def loseWriteConnection(self) -> None:
        """Close the write side once everything is sent; the protocol then hears ``writeConnectionLost``."""
        self._write_ending = True
        self._on_drain = True
        self._touch()

    def registerProducer(self, producer: IProducer, streaming: bool) -> None:
        """Take data from ``producer``: a push producer if ``streaming``, else one that is pulled when drained.

        Raises ``RuntimeError`` when there is one already.
        """
        if self.producer is not None:
            raise RuntimeError(
                f"Cannot register producer {producer}, because producer {self.producer} was never unregistered."
            )
        if self.disconnected:
            producer.stopProducing()
            return
        self.producer = producer
        self.streamingProducer = streaming
        self.producerPaused = False
        if not streaming:
            self._on_drain = True
            cast(IPullProducer, producer).resumeProducing()

    def unregisterProducer(self) -> None:
        """Forget the producer; a close that waited for it goes on."""
        self.producer = None
        if self.connected and self.disconnecting:
            self._touch()

    def stopConsuming(self) -> None:
        """Forget the producer and close."""
        self.unregisterProducer()
        self.loseConnection()

    def _drained(self) -> None:
        producer = self.producer
        if self._reason is not None:
            return
        if producer is not None and (self.producerPaused or not self.streamingProducer):
            self.producerPaused = False
            # Nobody waits any more, and the flush of each turn need not ask; unless the producer pauses again.
            self._on_drain = self.disconnecting or self._write_ending or not self.streamingProducer
            try:
                cast(IPullProducer, producer).resumeProducing()
            except BaseException:  # noqa: BLE001 - any error of the application closes its connection
                self.fail(Failure())
        elif self.disconnecting:
            self._writable = False
            self.uv.close()
        elif self._write_ending and self._writable:
            self._writable = False
            self._close_write()

    def _close_write(self) -> None:
        self._shutdown(socket.SHUT_WR)
        half = IHalfCloseableProtocol(self.protocol, None)
        if half is not None:
            try:
                half.writeConnectionLost()
            except BaseException:  # noqa: BLE001 - any error of the application closes its connection
                self.fail(Failure())

    def _shutdown(self, how: int) -> None:
        handle = borrowed(self.uv)
        if handle is not None:
            # An error means that the peer was faster: the connection is gone, and uvloop reports that itself.
            with suppress(OSError):
                handle.shutdown(how)

    # The socket and the log prefix (ISystemHandle, ILoggingContext)

    @property
    def reactor(self) -> UvReactor:
        """The reactor that runs this connection."""
        return self.turn.reactor

    @property
    def socket(self) -> BorrowedSocket:
        """The connection's socket, lent: see ``getHandle``."""
        handle = None if self.disconnected else borrowed(self.uv)
        if handle is None:
            raise AttributeError("the connection is closed")
        handle.settimeout(0)
        return handle

    def getHandle(self) -> Any:
        """Return the socket, for its options and addresses.  It must not be read from, written to or kept."""
        return self.socket

    def fileno(self) -> int:
        """Return the descriptor, or -1 when the connection is lost."""
        handle = None if self.disconnected else borrowed(self.uv)
        return -1 if handle is None else handle.fileno()

    def logPrefix(self) -> str:
        """Return the prefix of what is logged while the protocol runs."""
        return self.logstr

    @property
    def logstr(self) -> str:
        """The log prefix: protocol and number."""
        return f"{log_prefix_of(self.protocol)},{self.sessionno}"


class ReadBacklog:
    """What uvloop has read beyond the first portion: a stream's protocol gets one more a turn, while it wants to read.

    uvloop reads on when all is delivered; so it sees the end of input after that, too.
    """

    __slots__ = ("_at", "_coming", "_data", "_stream")

    def __init__(self, stream: Stream, data: bytes) -> None:
        self._stream = stream
        self._data = data
        self._at = READ_BYTES
        self._coming = True  # whether the next portion has its turn already
        # The next turn begins before the other sockets are looked at: one round more.
        loop = stream.turn.loop
        loop.call_soon(loop.call_soon, self._next)

    def release(self) -> None:
        """Go on."""
        if not self._coming:
            self._next()

    def _next(self) -> None:
        self._coming = False
        stream = self._stream
        if stream._held is not self or not stream.reading:
            return
        begin = self._at
        if begin >= len(self._data):
            stream._held = None
            stream.uv.resume_reading()
            return
        self._at = begin + READ_BYTES
        self._coming = True
        stream.data_received(self._data[begin : self._at])
        stream.turn.loop.call_soon(self._next)


class NativeProtocolProxy(asyncio.BaseProtocol):
    """Faces uvloop in a stream's place; passes on what it does not do differently."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        stream.uv.set_protocol(self)

    def release(self) -> None:
        """Go on reading; called in a turn of its own when the stream resumes."""
        raise NotImplementedError

    def connection_lost(self, exc: Exception | None) -> None:
        """Pass it on."""
        self._stream.connection_lost(exc)

    def pause_writing(self) -> None:
        """Pass it on."""
        self._stream.pause_writing()

    def resume_writing(self) -> None:
        """Pass it on."""
        self._stream.resume_writing()


class PausedProtocol(NativeProtocolProxy, asyncio.Protocol):
    """Takes a stream's place while uvloop starts to read although the stream is paused.

    uvloop reads from the moment at which ``connection_made`` returns.  A protocol that paused inside of its
    ``connectionMade`` must not see data before it resumes; so in that one turn what arrives is caught here.
    """

    def __init__(self, stream: Stream) -> None:
        super().__init__(stream)
        self._data = b""
        self._eof = False
        stream.turn.loop.call_soon(self._pause)

    def _pause(self) -> None:
        stream = self._stream
        if stream.reading:
            self.release()
        else:
            stream.uv.pause_reading()
            if not (self._data or self._eof):
                self._step_aside()

    def release(self) -> None:
        """Give the stream what was caught, and its place, if it still wants to read."""
        stream = self._stream
        if stream._held is not self or not stream.reading:
            return
        self._step_aside()
        stream.uv.resume_reading()
        if self._data and self._eof:
            stream._held = self  # so that all of it is given now, before its end
            stream.data_received(self._data)
            stream._held = None
        elif self._data:
            stream.data_received(self._data)
        if self._eof and stream.connected:
            stream.eof_received()

    def _step_aside(self) -> None:
        self._stream._held = None
        if not self._stream.disconnected:
            self._stream.uv.set_protocol(self._stream)

    # What uvloop calls

    def data_received(self, data: bytes) -> None:
        """Catch ``data``, and stop reading."""
        self._data += data
        self._stream.uv.pause_reading()

    def eof_received(self) -> bool:
        """Note the end of input."""
        self._eof = True
        return True


class PendingTransport(asyncio.Transport):
    """Stands for uvloop's transport from the moment a socket is handed over until uvloop answers, one turn later."""

    def __init__(self, sock: socket.socket | None) -> None:
        super().__init__({"socket": sock})
        self._closing = False

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return the socket, or one of its addresses."""
        sock = super().get_extra_info("socket")
        if sock is None:
            return default
        if name == "sockname":
            return sock.getsockname()
        if name == "peername":
            return sock.getpeername()
        return sock if name == "socket" else default

    def is_closing(self) -> bool:
        """Return whether the connection is to be closed as soon as uvloop has it."""
        return self._closing

    def abort(self) -> None:
        """Close the connection as soon as uvloop has it."""
        self._closing = True

    def pause_reading(self) -> None:
        """Nothing to do: the stream knows."""

    def resume_reading(self) -> None:
        """Nothing to do: the stream knows."""

    def get_write_buffer_size(self) -> int:
        """Return 0: nothing can have been written."""
        return 0


#: Stands for the transport of a connection that uvloop has accepted and not yet presented.
UNOPENED = PendingTransport(None)


def hand_over(stream: Stream, sock: socket.socket) -> None:
    """Give the connected socket ``sock``, and with it its descriptor, to uvloop for ``stream``.

    uvloop answers with ``connection_made`` in the next turn.  Raises ``OSError`` if it cannot take the socket.
    """
    # uvloop offers this as a coroutine that waits only for its own connection_made; so no task is needed to run it.
    steps = stream.turn.loop.connect_accepted_socket(lambda: stream, sock)

    def last(waiter: asyncio.Future[None]) -> None:
        with suppress(StopIteration):
            steps.send(None)

    steps.send(None).add_done_callback(last)
