"""UNIX stream transports, including file descriptor passing (``IUNIXTransport``).

uvloop cannot send descriptors. It cannot receive them either, because it reads with ``read(2)``, which discards them.
This module therefore sends descriptors directly on the socket, at a moment when uvloop has no buffered output.

If the protocol provides ``IFileDescriptorReceiver``, each read is preceded by a call of ``recvmsg`` with MSG_PEEK.
The peek returns duplicates of any pending descriptors, and no bytes beyond those that were sent with them. The read
that follows is limited to the peeked bytes, so it cannot discard a later descriptor. This works only on Linux.

If the protocol does not provide that interface, the kernel silently closes any descriptors that arrive.
"""
# ruff: noqa: N803 - the names of methods and arguments are Twisted's

from __future__ import annotations

import array
import asyncio
import os
import socket
from typing import Any, cast

from twisted.internet import main
from twisted.internet.address import UNIXAddress
from twisted.internet.error import FileDescriptorOverrun
from twisted.internet.interfaces import (
    IFileDescriptorReceiver,
    IPushProducer,
    ITCPTransport,
    ITLSTransport,
    IUNIXTransport,
)
from twisted.internet.protocol import Protocol
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.reactor.handle import borrow_socket, log_prefix_of
from relay.reactor.iteration import LoopIteration
from relay.reactor.stream import NativeProtocolProxy, Stream
from relay.reactor.tcp import ClientSide
from relay.reactor.tls import ContextFactory, start_tls

#: More descriptors than this in the queue pause a producer, as in Twisted.
_DESCRIPTORS_QUEUED_MAX = 64

#: The most bytes and descriptors per peek. The latter is Linux's limit for one message (SCM_MAX_FD).
_PEEK_BYTES = 64 * 1024
_DESCRIPTORS_PER_MESSAGE_MAX = 253
_ANCILLARY_BYTES = socket.CMSG_SPACE(_DESCRIPTORS_PER_MESSAGE_MAX * array.array("i").itemsize)
_PEEK_FLAGS = socket.MSG_PEEK | getattr(socket, "MSG_CMSG_CLOEXEC", 0)


@implementer(IUNIXTransport, ITCPTransport, ITLSTransport)
class UnixStream(Stream):
    """A connection over a UNIX socket.  It has the methods of a TCP connection too, as in Twisted."""

    __slots__ = ("_descriptors", "_host", "_peer")

    is_client = False
    TLS = False

    def __init__(self, turn: LoopIteration, uv: asyncio.Transport, owner: Any) -> None:
        super().__init__(turn, uv, owner)
        self._descriptors: list[int] = []
        self._host: UNIXAddress | None = None
        self._peer: UNIXAddress | None = None

    def open(self, protocol: Protocol) -> None:
        """Cache the addresses and connect ``protocol`` to this transport."""
        self.getHost()
        self.getPeer()  # they may be needed after the socket is closed
        super().open(protocol)

    def getHost(self) -> UNIXAddress:  # type: ignore[override]  # not the internet address of ITCPTransport
        """Return the local address, which is the listening path."""
        if self._host is None:
            self._host = UNIXAddress(self.uv.get_extra_info("sockname"))
        return self._host

    def getPeer(self) -> UNIXAddress:  # type: ignore[override]  # not the internet address of ITCPTransport
        """Return the peer's address, which has no name unless the peer bound its socket."""
        if self._peer is None:
            self._peer = UNIXAddress(self.uv.get_extra_info("peername") or None)
        return self._peer

    def getTcpNoDelay(self) -> bool:
        """Return False, since UNIX sockets have no TCP_NODELAY."""
        return False

    def setTcpNoDelay(self, enabled: bool) -> None:
        """Do nothing, since UNIX sockets have no TCP_NODELAY."""

    def getTcpKeepAlive(self) -> bool:
        """Return SO_KEEPALIVE, which has no effect on UNIX sockets."""
        return bool(self.socket.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))

    def setTcpKeepAlive(self, enabled: bool) -> None:
        """Set SO_KEEPALIVE, which has no effect on UNIX sockets."""
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, enabled)

    def startTLS(self, contextFactory: ContextFactory, normal: bool = True) -> None:
        """Start TLS on this connection. See ``ITLSTransport``."""
        start_tls(self, contextFactory, self.is_client == bool(normal))

    # Descriptors

    def sendFileDescriptor(self, fileno: int) -> None:
        """Send the descriptor ``fileno`` with the next byte written. The descriptor must stay open until then.

        The caller must write at least one byte for each descriptor before the reactor iteration ends. Otherwise the
        connection is closed with ``FileDescriptorOverrun``.
        """
        self._descriptors.append(fileno)
        self._schedule_flush()
        if len(self._descriptors) > _DESCRIPTORS_QUEUED_MAX and self.streamingProducer and not self.producerPaused:
            if self.producer is not None:
                self.producerPaused = self._on_drain = True
                cast(IPushProducer, self.producer).pauseProducing()

    def flush(self) -> None:
        """Send the queued descriptors and data."""
        if self._descriptors and not self._blocked and self._reason is None:
            self._send_descriptors()
        super().flush()

    def _send(self) -> None:
        if self._descriptors:
            self._send_descriptors()
            if self._blocked or not self._size:
                return
        super()._send()

    def _send_descriptors(self) -> None:
        queue = self._descriptors
        handle = borrow_socket(self.uv)
        if handle is None:
            return
        if len(queue) > self._size:
            self._end(Failure(FileDescriptorOverrun()))
            return

        data = b"".join(self._out)
        sent = 0
        try:
            for descriptor in queue:
                rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", [descriptor]))]
                handle.sendmsg([data[sent : sent + 1]], rights)
                sent += 1
        except BlockingIOError:
            self._wait_until_writable(handle)
        except OSError:
            self._end(Failure(main.CONNECTION_LOST))
            return

        del queue[:sent]
        self._out = [data[sent:]]
        self._size = len(data) - sent

    def _wait_until_writable(self, handle: socket.socket) -> None:
        # uvloop refuses to poll a descriptor that a transport owns, so poll a duplicate.
        self._blocked = True
        duplicate = os.dup(handle.fileno())
        self.turn.loop.add_writer(duplicate, self._on_writable, duplicate)

    def _on_writable(self, duplicate: int) -> None:
        self.turn.loop.remove_writer(duplicate)
        os.close(duplicate)
        self.resume_writing()

    def _build_protocol_proxy(self) -> NativeProtocolProxy | None:
        return (
            DescriptorReader(self)
            if IFileDescriptorReceiver.providedBy(self.protocol)
            else super()._build_protocol_proxy()
        )


class UnixServer(UnixStream):
    """A connection that a port accepted, or that was passed to ``adoptStreamConnection``."""

    __slots__ = ()

    @property
    def logstr(self) -> str:
        """The log prefix, which consists of the protocol's name, ``sessionno`` and the socket's path."""
        return f"{log_prefix_of(self.protocol)},{self.sessionno},{_path_of(self.getHost())}"

    def __repr__(self) -> str:
        name = self.protocol.__class__.__name__
        return f"<{name} #{self.sessionno} on {_path_of(self.getHost())}>"


class UnixClient(ClientSide, UnixStream):
    """A connection made by ``connectUNIX``."""

    __slots__ = ()

    def getHost(self) -> UNIXAddress:
        """Return an address without a name, as Twisted does."""
        return UNIXAddress(None)

    def getPeer(self) -> UNIXAddress:
        """Return the path of the server's socket."""
        if self._peer is None:
            self._peer = self.owner.getDestination()
        return self._peer


class DescriptorReader(NativeProtocolProxy, asyncio.BufferedProtocol):
    """Peeks for incoming file descriptors before each read.

    For the rest of the connection, uvloop calls this object instead of the stream.
    """

    def __init__(self, stream: Stream) -> None:
        self._read_buffer = bytearray(1)
        self._data = b""
        self._descriptors: list[int] = []
        super().__init__(stream)
        stream.turn.loop.call_soon(self._apply_pause)

    def release(self) -> None:
        """Deliver any buffered data and resume reading. Called in a later reactor iteration."""
        stream = self._stream
        if stream.reading:
            data = self._data
            self._data = b""
            if data:
                self._deliver(data)
        if stream.reading:
            stream.uv.resume_reading()

    def _apply_pause(self) -> None:
        # uvloop starts reading even if the stream is paused. Anything it has read so far is buffered.
        if not self._stream.reading:
            self._stream.uv.pause_reading()

    def _deliver(self, data: bytes) -> None:
        stream = self._stream
        descriptors = self._descriptors
        self._descriptors = []
        try:
            for descriptor in descriptors:
                receiver = cast(IFileDescriptorReceiver, stream.protocol)
                receiver.fileDescriptorReceived(descriptor)
        except BaseException:  # noqa: BLE001 - any error of the application closes its connection
            stream.fail(Failure())
        if stream._reason is None:
            stream.data_received(data)

    # Called by uvloop

    def get_buffer(self, sizehint: int) -> bytearray:
        """Peek at the pending data, collect its descriptors, and return a buffer of exactly its size."""
        handle = borrow_socket(self._stream.uv)
        peeked_bytes = 0
        try:
            if handle is not None:
                data, ancillary, _, _ = handle.recvmsg(_PEEK_BYTES, _ANCILLARY_BYTES, _PEEK_FLAGS)
                peeked_bytes = len(data)
                for level, kind, content in ancillary:
                    if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
                        received = array.array("i")
                        received.frombytes(content[: len(content) - len(content) % received.itemsize])
                        self._descriptors.extend(received)
        except OSError:
            peeked_bytes = 0  # the following read fails too, and uvloop handles the error

        self._read_buffer = bytearray(peeked_bytes or 1)  # with nothing seen, the read finds the end of input
        return self._read_buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Deliver the data, and pause so that the next peek and read happen in the next iteration."""
        data = bytes(self._read_buffer[:nbytes])
        stream = self._stream
        stream.uv.pause_reading()
        if stream.reading:
            self._deliver(data)
        else:
            self._data += data
        stream.turn.loop.call_soon(self.release)

    def eof_received(self) -> bool:
        """Forward the end of input to the stream."""
        return self._stream.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        """Close any undelivered descriptors and notify the stream."""
        for descriptor in self._descriptors:
            os.close(descriptor)
        self._descriptors = []
        super().connection_lost(exc)


def _path_of(address: UNIXAddress) -> str:
    name = address.name
    return os.fsdecode(name) if name is not None else "None"
