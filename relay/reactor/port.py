"""Twisted's listening ports, adapted to accept through uvloop.

Twisted's port class still creates and binds the socket, acquires the lock file of a UNIX socket, writes the log
messages and notifies the factory. In ``startReading``, these classes give uvloop a duplicate of the descriptor. Because
the port keeps the original socket, it can be paused and resumed, and ``getHost`` still works.

libuv accepts only one connection per poll. With thousands of busy connections, each reactor iteration takes
milliseconds, so a burst of reconnecting clients would be accepted too slowly. When iterations are that slow, the port
accepts extra connections itself, up to 5000 per second.

Some libuv versions close a listener when ``accept`` runs out of memory or descriptors, and uvloop does not report it.
The port checks for this once a second, and starts listening again if necessary.
"""
# ruff: noqa: N802 - the names of methods and arguments are Twisted's

from __future__ import annotations

import asyncio
import os
import socket
import struct
import time
from typing import Any, cast

from twisted.internet import tcp, unix
from twisted.internet.interfaces import ITransport
from twisted.internet.protocol import Protocol
from twisted.logger import Logger
from twisted.python import log

from relay.reactor.iteration import LoopIteration
from relay.reactor.stream import UNOPENED, PendingTransport, Stream, hand_over
from relay.reactor.tcp import TcpServer
from relay.reactor.unix import UnixServer

_CHECK_INTERVAL_S = 1.0

#: The minimum accept rate to sustain while connections are waiting.
_ACCEPTS_PER_S = 5000
_LONG_TURN_S = 0.002
_ACCEPTS_PER_TURN_MAX = 64  # each costs about 50 us until the protocol has it

_log = Logger()


class NativePort:
    """A mixin for Twisted's listening ports that accepts through uvloop.

    It uses the ``socket``, ``backlog``, ``factory`` and ``connected`` attributes of the base class.
    """

    _stream_type: type[Stream]
    _server: asyncio.Server | None = None
    _accepted_at = 0.0  # seconds of time.monotonic
    _check_timer: asyncio.TimerHandle | None = None

    # Attributes of Twisted's untyped base classes:
    reactor: Any
    socket: socket.socket
    factory: Any
    backlog: Any
    connected: Any
    sessionno: int

    @property
    def reading(self) -> bool:
        """Whether the port is accepting connections."""
        return self._server is not None

    def startReading(self) -> None:
        """Start accepting connections in the next reactor iteration."""
        if self._server is not None or not self.connected:
            return

        turn: LoopIteration = self.reactor.turn
        self.reactor.opened(self)
        # ``dup`` applies Python's idea of the mode to every descriptor of the socket. It assumes that an adopted socket
        # blocks, which would make ``_accept_more`` freeze the reactor.
        self.socket.setblocking(False)
        sock = self.socket.dup()
        backlog = self.backlog if self.backlog is not None else backlog_of(sock)
        coroutine = turn.loop.create_server(self._build_stream, sock=sock, backlog=backlog)
        try:
            coroutine.send(None)  # does not wait for anything when it is given a socket
        except StopIteration as done:
            self._server = done.value

        self._check_timer = turn.loop.call_later(_CHECK_INTERVAL_S, self._check_server)

    def stopReading(self) -> None:
        """Stop accepting. The port's own socket stays open, so new clients wait in the kernel's backlog."""
        if self._check_timer is not None:
            self._check_timer.cancel()
            self._check_timer = None
        server = self._server
        self._server = None
        if server is not None:
            server.close()

    def connectionLost(self, reason: Any) -> None:
        """Close the socket and notify the factory."""
        self.stopReading()
        self.reactor.closed(self)
        super().connectionLost(reason)  # type: ignore[misc]  # Twisted's port follows in the MRO

    def _build_stream(self) -> Stream:
        # uvloop has accepted a connection and asks for its protocol.
        now = time.monotonic()
        elapsed_s = now - self._accepted_at
        self._accepted_at = now
        turn: LoopIteration = self.reactor.turn
        if elapsed_s > _LONG_TURN_S:
            turn.loop.call_soon(self._accept_more, min(int(elapsed_s * _ACCEPTS_PER_S), _ACCEPTS_PER_TURN_MAX))
        return self._stream_type(turn, UNOPENED, self)

    def _accept_more(self, limit: int) -> None:
        for _ in range(limit):
            if self._server is None:
                return
            try:
                sock, _ = self.socket.accept()
            except OSError:
                return  # none is pending; libuv will hit any other error on its next accept

            sock.setblocking(False)
            stream = self._stream_type(self.reactor.turn, PendingTransport(sock), self)
            protocol = self.accepted(stream)
            if protocol is None:
                sock.close()
            else:
                hand_over(stream, sock)
                stream.open(protocol)

    def accepted(self, stream: Stream) -> Protocol | None:
        """Set Twisted's ``sessionno`` on a new connection, and return the protocol that the factory builds for it.

        Return None if the connection is rejected.
        """
        stream.takes_turns = True
        if not self.connected:
            return None  # stopped meanwhile

        stream.sessionno = self.sessionno
        self.sessionno += 1
        try:
            peer = cast(ITransport, stream).getPeer()
        except OSError, TypeError:
            return None  # the peer has left already: its socket has no name, or uvloop has None for it

        try:
            protocol: Protocol | None = self.factory.buildProtocol(peer)
        except BaseException:  # noqa: BLE001 - logged; an error of the factory refuses the connection
            log.err(None, "while building the protocol of a connection")
            return None
        return protocol

    def _check_server(self) -> None:
        server = self._server
        self._check_timer = None
        if server is None:
            return
        if any(sock is None or sock.fileno() < 0 for sock in server.sockets):
            _log.error("{port} could not accept and lost its listener; listening again", port=self)
            self.stopReading()
            self.startReading()
        else:
            self._check_timer = self.reactor.turn.loop.call_later(_CHECK_INTERVAL_S, self._check_server)


class TcpPort(NativePort, tcp.Port):
    """A TCP port."""

    _stream_type = TcpServer


class UnixPort(NativePort, unix.Port):
    """A port on a UNIX stream socket."""

    _stream_type = UnixServer


class AdoptedUnixPort(UnixPort):
    """A port on a UNIX socket that another process created. Its file's mode is kept, and the file is not removed."""

    _shouldShutdown = False  # noqa: N815 - a shutdown would affect every process that shares the socket
    _preexistingSocket: Any  # noqa: N815

    def startListening(self) -> None:
        """Start accepting connections."""
        log.msg(f"{self._getLogPrefix(self.factory)} starting on {os.fsdecode(self._bindPath)!r}")
        self.factory.doStart()
        self.socket = self._preexistingSocket
        self._preexistingSocket = None
        self.backlog = socket.SOMAXCONN
        self.connected = True
        self.fileno = self.socket.fileno  # type: ignore[method-assign]  # as Twisted's ports do
        self.startReading()

    def connectionLost(self, reason: Any) -> None:
        """Close the socket and notify the factory."""
        self.stopReading()
        self.reactor.closed(self)
        tcp.Port.connectionLost(self, reason)


def backlog_of(sock: socket.socket) -> int:
    """Return the backlog of the listening ``sock``, so that listening again does not change it.

    Linux reports it in ``tcpi_sacked`` of TCP_INFO (32 bits at offset 28). Elsewhere the system maximum is returned.
    """
    if hasattr(socket, "TCP_INFO") and sock.family in (socket.AF_INET, socket.AF_INET6):
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 32)
        if len(info) == 32:
            return int(struct.unpack_from("=I", info, 28)[0])
    return socket.SOMAXCONN
