"""Adapts uvloop's native stream transports to Twisted's transport interfaces.

::

    uvloop ──data_received──▶ Stream ──dataReceived──▶ protocol
    uvloop ◀──write (joined)── Stream ◀──write──────── protocol

No matter how a connection ends, the protocol's ``connectionLost`` is called from uvloop's ``connection_lost``, or from
the read queue if the reactor is busy. It is never called from within a transport method::

    peer's FIN, abortConnection, an error of the application ──┐
    loseConnection ──drained──▶ close ─────────────────────────┴──▶ connection_lost ──▶ protocol.connectionLost

The reason passed to ``connectionLost`` is ``ConnectionAborted`` after an abort. If an exception in the application
ended the connection, the reason is that exception. Otherwise the reason is ``ConnectionLost`` if uvloop reports an
error, and ``ConnectionDone`` if it does not.
"""
# ruff: noqa: N802, N803 - the names of methods and arguments are Twisted's

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import suppress
from functools import partial
from time import monotonic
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

from relay.reactor import iteration
from relay.reactor.handle import BorrowedSocket, borrow_socket, log_prefix_of
from relay.reactor.iteration import LoopIteration
from relay.reactor.read_queue import CLOSING_BYTES, Priority
from relay.reactor.writer import CoalescedOutput

if TYPE_CHECKING:
    from relay.reactor.uv import UvReactor

_DONE = Failure(main.CONNECTION_DONE)
_LOST = Failure(main.CONNECTION_LOST)

#: The most data that a protocol receives in one call, as with Twisted's own reactors. This limits what a protocol must
#: still accept once it wants to pause.
READ_BYTES = 64 * 1024

#: A read of at most this size is served before larger ones.
INTERACTIVE_BYTES_MAX = 4096

_FULL_READ_BYTES = 256_000  # the size of uvloop's read buffer

_LINGER_NONE = struct.pack("ii", 1, 0)  # close with a reset and drop what is not sent: l_onoff 1, l_linger 0


@implementer(IConsumer, IPushProducer, ISystemHandle, ILoggingContext)
class Stream(CoalescedOutput):
    """A Twisted transport for a connected socket of any family. Subclasses add what is specific to TCP or UNIX sockets.

    Public attributes have the same names as in Twisted's own transports, because programs read them.

    Attributes:
        owner: The port that accepted the connection, or the connector that made it. It is None for an existing socket
            that was passed to ``adoptStreamConnection``.
        sessionno: The sequence number that the port gave the connection when accepting it.
        takes_turns: Whether input may have to wait in the read queue. A port sets this for the connections that it
            accepts, and a protocol may clear it.
    """

    __slots__ = (
        "__weakref__",
        "_eof",
        "_input_buffer",
        "_is_closing_write",
        "_reason",
        "disconnected",
        "disconnecting",
        "owner",
        "protocol",
        "reading",
        "sessionno",
        "takes_turns",
    )

    def __init__(self, turn: LoopIteration, uv: asyncio.Transport, owner: Any) -> None:
        super().__init__(turn, uv)
        self.protocol: Protocol | None = None
        self.disconnected = False
        self.disconnecting = False
        self._is_closing_write = False
        self._reason: Failure | None = None  # why the connection is being ended, once that is decided
        self.owner = owner
        self.sessionno = 0
        self.takes_turns = False
        self.reading = True
        self._eof = False
        self._input_buffer: NativeProtocolProxy | ReadBacklog | None = None

    # Called by uvloop (asyncio.Protocol)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store uvloop's transport and, for an accepted connection, get a protocol from the port."""
        placeholder = self.uv
        self.uv = cast(asyncio.Transport, transport)
        if placeholder is UNOPENED:
            protocol = self.owner.accepted(self)
            if protocol is not None:
                self.open(protocol)
        elif placeholder.is_closing():
            self.uv.abort()

        if self.protocol is None:
            self.uv.abort()  # the connection was rejected, or has already been lost
        else:
            self._ready()

    def data_received(self, data: bytes) -> None:
        """Deliver ``data`` to the protocol, at most ``READ_BYTES`` at a time.

        If the protocol raises an exception, the connection is closed.
        """
        turn = self.turn
        if self._input_buffer is None and (
            len(data) >= READ_BYTES or (self.takes_turns and monotonic() > (turn.deadline or turn.read_deadline()))
        ):
            self._input_buffer = ReadBacklog(self, data)
            self._input_buffer.start()
            return

        turn.current_transport = self
        try:
            self.protocol.dataReceived(data)  # type: ignore[union-attr]  # there is one as long as there is data
        except BaseException:  # noqa: BLE001 - any error of the application closes its connection
            self.fail(Failure())
        turn.current_transport = None

    def eof_received(self) -> bool:
        """Handle the end of the peer's data.

        A half-closeable protocol is notified. For any other protocol the connection is closed and unsent data is
        dropped, as in Twisted.
        """
        self._eof = True
        self.reading = False
        half_closeable = IHalfCloseableProtocol(self.protocol, None)
        if half_closeable is not None:
            try:
                half_closeable.readConnectionLost()
            except BaseException:  # noqa: BLE001 - any error of the application closes its connection
                self.fail(Failure())
        elif self.takes_turns and self.turn.is_busy():
            # Thousands of peers can close together, and uvloop would close all of their sockets in one iteration.
            self._discard_output()
            self.turn.enqueue(Priority.INTERACTIVE, partial(self.connectionLost, _DONE), CLOSING_BYTES)
        else:
            self.uv.abort()
        return True

    def resume_writing(self) -> None:
        """Resume sending. A paused producer waits for its turn, because it may refill the kernel's whole buffer."""
        if self.producerPaused and self.takes_turns and monotonic() > self.turn.read_deadline():
            # Thousands of full sockets can become writable together. The stream stays blocked meanwhile.
            self.turn.enqueue(Priority.INTERACTIVE, super().resume_writing, READ_BYTES)
        else:
            super().resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        """Notify the protocol, now or in its turn. uvloop closes the descriptor as soon as this returns."""
        reason = _DONE if exc is None else _LOST
        if self.takes_turns and self.connected and monotonic() > self.turn.read_deadline():
            # Thousands of connections can be lost together. Close now, but let the application clean up in turn.
            self._close(reason)
            self.turn.enqueue_closing(self._notify_lost)
        else:
            self.connectionLost(reason)

    # Connection lifecycle

    def open(self, protocol: Protocol) -> None:
        """Connect ``protocol`` to this transport. An exception in ``makeConnection`` closes the connection."""
        self.protocol = protocol
        self.connected = self._writable = True
        turn = self.turn
        turn.reactor.opened(self)

        previous_stream = turn.current_transport
        turn.current_transport = self
        try:
            protocol.makeConnection(self)
        except BaseException:  # noqa: BLE001 - any error of the application closes its connection
            self.fail(Failure())
        turn.current_transport = previous_stream

    def _ready(self) -> None:
        # uvloop now has the socket, so enable output. Preserve any pause requested in the meantime.
        self.uv.set_write_buffer_limits(high=0)
        self._blocked = False
        if self._size or self._on_drain:
            self._schedule_flush()
        self._input_buffer = self._build_protocol_proxy()

    def _build_protocol_proxy(self) -> NativeProtocolProxy | None:
        # Return the object that must temporarily replace this stream as uvloop's protocol, if any.
        return None if self.reading else PausedProtocol(self)

    def connectionLost(self, reason: Failure) -> None:
        """Close the connection, then notify the producer and the protocol. Later calls do nothing."""
        if not self.disconnected:
            self._close(reason)
            self._notify_lost()

    def _close(self, reason: Failure) -> None:
        self.disconnected = True
        self.connected = self.reading = False
        self._discard_output()

        is_aborted = self._reason is not None and self._reason.check(ConnectionAborted)
        if not is_aborted and reason is not _LOST:
            # Send FIN now. Unlike close, shutdown does so even if another process has a copy of the descriptor.
            self._shutdown(socket.SHUT_RDWR)
        self.uv.abort()
        self._input_buffer = None
        if self._reason is None:
            self._reason = reason

    def _notify_lost(self) -> None:
        assert self._reason is not None
        turn = self.turn
        turn.reactor.closed(self)

        producer = self.producer
        self.producer = None
        protocol = self.protocol
        self.protocol = None
        previous_stream = turn.current_transport
        turn.current_transport = self
        try:
            if producer is not None:
                producer.stopProducing()
            if protocol is not None:
                protocol.connectionLost(self._reason)
        except BaseException:  # noqa: BLE001 - logged: there is no connection left to close
            log.err(None, "while a connection was being lost")
        turn.current_transport = previous_stream

    def abortConnection(self) -> None:
        """Reset the connection, dropping unsent data. The reason is ``ConnectionAborted``."""
        if self.disconnected or self._reason is not None:
            return
        self._end(Failure(ConnectionAborted()))

    def fail(self, failure: Failure) -> None:
        """Log an application error and close immediately, with ``failure`` as the reason."""
        log.err(failure)
        self._end(failure)

    def _end(self, reason: Failure) -> None:
        self._reason = reason
        self.reading = False
        self._discard_output()
        if reason.check(ConnectionAborted):
            handle = borrow_socket(self.uv)
            if handle is not None:
                with suppress(OSError):  # the peer has already closed the connection
                    handle.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_NONE)
        self.uv.abort()

    # IPushProducer: the reading side

    def pauseProducing(self) -> None:
        """Stop reading, leaving incoming data in the kernel."""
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
        """Resume reading, starting with any buffered data."""
        if not self.connected or self._eof or self.reading or self._reason is not None:
            return

        self.reading = True
        buffered = self._input_buffer
        if buffered is None:
            self.uv.resume_reading()
        else:
            self.turn.loop.call_soon(buffered.release)

    @property
    def waiting(self) -> bool:
        """Whether there is output that has not reached the kernel."""
        return self.connected and self.unsent > 0

    # Writing and closing (ITransport, IConsumer)

    def loseConnection(self, _connDone: object = None) -> None:
        """Stop reading, and close once all data is sent and no producer is waiting."""
        if self.connected and not self.disconnecting:
            self.disconnecting = True
            self._on_drain = True
            self.stopReading()
            self._schedule_flush()

    def loseWriteConnection(self) -> None:
        """Close the write side once all data is sent, then call the protocol's ``writeConnectionLost``."""
        self._is_closing_write = True
        self._on_drain = True
        self._schedule_flush()

    def registerProducer(self, producer: IProducer, streaming: bool) -> None:
        """Register a push producer if ``streaming`` is True, and otherwise a pull producer.

        Raises ``RuntimeError`` if one is already registered.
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
        """Unregister the producer, allowing a pending close to proceed."""
        self.producer = None
        if self.connected and self.disconnecting:
            self._schedule_flush()

    def stopConsuming(self) -> None:
        """Unregister the producer and close."""
        self.unregisterProducer()
        self.loseConnection()

    def _drained(self) -> None:
        producer = self.producer
        if self._reason is not None:
            return

        if producer is not None and (self.producerPaused or not self.streamingProducer):
            self.producerPaused = False
            # Skip the drain check in future flushes, unless something else needs it.
            self._on_drain = self.disconnecting or self._is_closing_write or not self.streamingProducer
            try:
                cast(IPullProducer, producer).resumeProducing()
            except BaseException:  # noqa: BLE001 - any error of the application closes its connection
                self.fail(Failure())
        elif self.disconnecting:
            self._writable = False
            self.uv.close()
        elif self._is_closing_write and self._writable:
            self._writable = False
            self._close_write()

    def _close_write(self) -> None:
        self._shutdown(socket.SHUT_WR)
        half_closeable = IHalfCloseableProtocol(self.protocol, None)
        if half_closeable is not None:
            try:
                half_closeable.writeConnectionLost()
            except BaseException:  # noqa: BLE001 - any error of the application closes its connection
                self.fail(Failure())

    def _shutdown(self, how: int) -> None:
        handle = borrow_socket(self.uv)
        if handle is not None:
            # An error means that the peer has already closed the connection, which uvloop reports itself.
            with suppress(OSError):
                handle.shutdown(how)

    # The socket and the log prefix (ISystemHandle, ILoggingContext)

    @property
    def reactor(self) -> UvReactor:
        """The reactor that runs this connection."""
        return self.turn.reactor

    @property
    def socket(self) -> BorrowedSocket:
        """The connection's socket, with the restrictions described in ``getHandle``."""
        handle = None if self.disconnected else borrow_socket(self.uv)
        if handle is None:
            raise AttributeError("the connection is closed")
        handle.settimeout(0)
        return handle

    def getHandle(self) -> Any:
        """Return the socket, so that the caller can access its options and addresses.

        The caller must not read from the socket, write to it or keep a reference to it.
        """
        return self.socket

    def fileno(self) -> int:
        """Return the descriptor, or -1 when the connection is lost."""
        handle = None if self.disconnected else self.uv.get_extra_info("socket")
        return -1 if handle is None else int(handle.fileno())

    def logPrefix(self) -> str:
        """Return the prefix for messages logged while the protocol runs."""
        return self.logstr

    @property
    def logstr(self) -> str:
        """The log prefix, which consists of the protocol's name and ``sessionno``."""
        return f"{log_prefix_of(self.protocol)},{self.sessionno}"


class ReadBacklog:
    """Delivers a read that is large, or for which the iteration has no time, in portions of ``READ_BYTES``.

    uvloop would read up to 32 times in a row from a fast peer, without polling. Receivers whose sockets are full could
    not drain meanwhile, so a connection is limited to one read per reactor iteration. It also gets only one turn
    of ``LARGE_READS_S`` in each iteration, and waits for that in the read queue if the reactor is busy.

    Delivery stops while the stream is paused. uvloop does not read again until the backlog is empty, so the end of
    input cannot be reported before the data.
    """

    __slots__ = ("_data", "_offset", "_scheduled", "_stream")

    def __init__(self, stream: Stream, data: bytes) -> None:
        self._stream = stream
        self._data = data
        self._offset = 0
        self._scheduled = False  # whether the next delivery is already scheduled

    def start(self) -> None:
        """Begin delivery, from within uvloop's read."""
        stream = self._stream
        if stream.takes_turns and stream.turn.is_busy():
            stream.uv.pause_reading()
            self._wait_for_turn()
            return

        self._deliver()
        is_delivered = self._offset >= len(self._data)
        if is_delivered and len(self._data) < _FULL_READ_BYTES:
            self._finish()  # after a short read, uvloop waits for the next poll anyway
            return

        stream.uv.pause_reading()
        self._scheduled = True
        # This runs after the iteration's flush, and before the next poll.
        stream.turn.loop.call_soon(self._finish if is_delivered else self._wait_for_turn)

    def release(self) -> None:
        """Resume delivery."""
        if not self._scheduled:
            self._wait_for_turn()

    def _wait_for_turn(self) -> None:
        self._scheduled = True
        turn = self._stream.turn
        if not self._stream.takes_turns:
            turn.loop.call_soon(self._take_turn)
        elif len(self._data) <= INTERACTIVE_BYTES_MAX:
            turn.enqueue(Priority.INTERACTIVE, self._take_turn, len(self._data))
        else:
            turn.enqueue(Priority.BULK, self._take_turn, min(len(self._data), READ_BYTES))

    def _take_turn(self) -> None:
        if not self._may_deliver():
            self._scheduled = False
            return

        self._deliver()
        if self._offset < len(self._data):
            self._wait_for_turn()
        elif self._stream.takes_turns and len(self._data) <= INTERACTIVE_BYTES_MAX:
            # A quiet client must not miss the next poll. The read queue's output is sent before that.
            self._finish()
        else:
            # Wait for the responses to be sent: an end of input would discard them.
            self._stream.turn.loop.call_soon(self._finish)

    def _may_deliver(self) -> bool:
        return self._stream._input_buffer is self and self._stream.reading

    def _deliver(self) -> None:
        stream = self._stream
        data = self._data
        deadline = monotonic() + iteration.LARGE_READS_S
        while self._offset < len(data) and self._may_deliver():
            begin = self._offset
            self._offset = self._offset + READ_BYTES
            stream.data_received(data[begin : self._offset])
            if monotonic() >= deadline:
                break

    def _finish(self) -> None:
        stream = self._stream
        if stream._input_buffer is self:
            stream._input_buffer = None
            if stream.reading:
                stream.uv.resume_reading()


class NativeProtocolProxy(asyncio.BaseProtocol):
    """An asyncio protocol that receives uvloop's callbacks in place of a ``Stream``.

    By default, it forwards the callbacks to the stream.
    """

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        stream.uv.set_protocol(self)

    def release(self) -> None:
        """Resume reading. ``Stream.startReading`` schedules this call for the next reactor iteration."""
        raise NotImplementedError

    def connection_lost(self, exc: Exception | None) -> None:
        """Forward the close to the stream."""
        self._stream.connection_lost(exc)

    def pause_writing(self) -> None:
        """Forward the pause to the stream."""
        self._stream.pause_writing()

    def resume_writing(self) -> None:
        """Forward the resume to the stream."""
        self._stream.resume_writing()


class PausedProtocol(NativeProtocolProxy, asyncio.Protocol):
    """Buffers data for a protocol that paused reading in its ``connectionMade``.

    uvloop starts reading as soon as ``connection_made`` returns, even if the transport is paused. This class holds
    whatever arrives in that one iteration until the protocol resumes.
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
                self._detach()

    def release(self) -> None:
        """Reinstall the stream as uvloop's protocol, and deliver the buffered data.

        Do nothing while reading is paused.
        """
        stream = self._stream
        if stream._input_buffer is not self or not stream.reading:
            return

        self._detach()
        stream.uv.resume_reading()
        if self._data and self._eof:
            stream._input_buffer = self  # deliver all of it now, before the EOF
            stream.data_received(self._data)
            stream._input_buffer = None
        elif self._data:
            stream.data_received(self._data)
        if self._eof and stream.connected:
            stream.eof_received()

    def _detach(self) -> None:
        self._stream._input_buffer = None
        if not self._stream.disconnected:
            self._stream.uv.set_protocol(self._stream)

    # Called by uvloop

    def data_received(self, data: bytes) -> None:
        """Buffer ``data`` and stop reading."""
        self._data += data
        self._stream.uv.pause_reading()

    def eof_received(self) -> bool:
        """Note the end of input."""
        self._eof = True
        return True


class PendingTransport(asyncio.Transport):
    """A placeholder for uvloop's transport, used during the reactor iteration in which a socket is handed to uvloop."""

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
        """Return whether ``abort`` has been called."""
        return self._closing

    def abort(self) -> None:
        """Arrange for the connection to be closed as soon as uvloop has taken over the socket."""
        self._closing = True

    def pause_reading(self) -> None:
        """Do nothing, since the stream tracks the paused state."""

    def resume_reading(self) -> None:
        """Do nothing, since the stream tracks the paused state."""

    def get_write_buffer_size(self) -> int:
        """Return 0: nothing can have been written."""
        return 0


#: The placeholder transport of a connection that uvloop has accepted but not yet passed to ``connection_made``.
UNOPENED = PendingTransport(None)


def hand_over(stream: Stream, sock: socket.socket) -> None:
    """Transfer ownership of the connected socket ``sock`` to uvloop, with ``stream`` as its protocol.

    uvloop calls ``connection_made`` in the next reactor iteration. Raises ``OSError`` if it cannot use the socket.
    """
    # The coroutine waits only for its own connection_made, so it can be driven without a task.
    coroutine = stream.turn.loop.connect_accepted_socket(lambda: stream, sock)

    def finish_coroutine(waiter: asyncio.Future[None]) -> None:
        with suppress(StopIteration):
            coroutine.send(None)

    coroutine.send(None).add_done_callback(finish_coroutine)
