"""The reactor: Twisted's asyncio reactor on a uvloop loop, with the sockets on uvloop's native transports.

What goes where::

    listenTCP, listenSSL, listenUNIX, adoptStreamPort      port.py        uvloop accepts
    connectTCP, connectSSL, connectUNIX                    connector.py   a descriptor, then a stream
    their connections, and adoptStreamConnection           stream.py      uvloop reads and writes
    listenUDP, listenMulticast, adoptDatagramPort          datagram.py    uvloop receives
    the end of a turn, joined writes                       iteration.py, writer.py
    processes, terminals, standard input, UNIX datagrams,
    whoever calls addReader or addWriter                   inherited      the loop's add_reader and add_writer
    timers, threads, signals                               inherited, improved below

Install it with ``relay.reactor.uv.install()`` before anything imports ``twisted.internet.reactor``, or start with
``twistd --reactor=uv`` or ``trial --reactor=uv``.
"""
# ruff: noqa: N802, N803 - the names of methods and arguments are Twisted's
# mypy: disallow-untyped-calls=False
# Most of Twisted's asyncio reactor has no types.

from __future__ import annotations

import asyncio
import math
import socket
import time
from collections.abc import Callable
from typing import Any

import uvloop
from twisted.internet.asyncioreactor import AsyncioSelectorReactor
from twisted.internet.base import DelayedCall, ReactorBase
from twisted.internet.error import UnsupportedAddressFamily
from twisted.internet.interfaces import IConnector, IListeningPort, IProtocolFactory, IReadDescriptor, IWriteDescriptor
from twisted.internet.main import installReactor
from twisted.internet.protocol import AbstractDatagramProtocol, ClientFactory
from twisted.logger import Logger
from twisted.protocols.tls import TLSMemoryBIOFactory
from twisted.python import context, threadable
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.reactor.connector import Bind, TcpConnector, UnixConnector
from relay.reactor.datagram import MulticastPort, NativeDatagrams, UdpPort
from relay.reactor.iteration import IReactorTurn, IterationClock, LazyLogContext, LoopIteration
from relay.reactor.port import NativePort, TcpPort, UnixPort
from relay.reactor.signals import Signals
from relay.reactor.stream import PendingTransport, Stream, hand_over
from relay.reactor.tcp import TcpServer
from relay.reactor.tls import ContextFactory
from relay.reactor.unix import UnixServer

_log = Logger()

Native = Stream | NativePort | NativeDatagrams

#: The reactor's time is that since 1970 as of the start, counted on by the monotonic clock: it goes on evenly when the
#: machine's clock is set, and stands still while the machine is suspended.
_AHEAD_S = time.time() - time.monotonic()

#: Timers of the loop count whole milliseconds.
_TICK_S = 0.001

_STREAM_FAMILIES = (socket.AF_INET, socket.AF_INET6, socket.AF_UNIX)
_DATAGRAM_FAMILIES = (socket.AF_INET, socket.AF_INET6)


@implementer(IReactorTurn)
class UvReactor(AsyncioSelectorReactor):
    """Twisted's reactor over uvloop; ``loop`` is a uvloop loop, by default a new one."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        loop = loop if loop is not None else uvloop.new_event_loop()
        loop.set_exception_handler(_log_loop_error)
        self.turn = LoopIteration(loop, self)
        self._native: set[Native] = set()
        self._log_context = LazyLogContext(self.turn)
        self._wake_at = math.inf  # when _onTimer is due, in seconds of the reactor; -inf while it runs
        self._timer: asyncio.TimerHandle | None = None
        super().__init__(loop)

    # IReactorTurn

    def callAtTurnEnd(self, callable: Callable[[], object]) -> None:
        """Run ``callable`` once at the end of this turn, before the sends of the turn; costs 0.2 us.

        See ``relay.reactor.iteration.IReactorTurn``.
        """
        self.turn.call(callable)

    # IReactorTCP, IReactorSSL, IReactorUNIX, IReactorUDP, IReactorMulticast and IReactorSocket
    # A backlog is passed to the operating system unchanged.

    def listenTCP(
        self, port: Any, factory: IProtocolFactory, backlog: int = 50, interface: str = ""
    ) -> TcpPort:
        """Listen on a TCP port.  Raises ``CannotListenError``."""
        listening = TcpPort(port, factory, backlog, interface, self)
        listening.startListening()
        return listening

    def connectTCP(  # type: ignore[override]  # generic in Twisted
        self, host: str, port: int, factory: ClientFactory, timeout: float = 30.0, bindAddress: Bind = None
    ) -> IConnector:
        """Connect to a TCP port, within ``timeout`` seconds."""
        connector = TcpConnector(host, port, factory, timeout, bindAddress, self)
        connector.connect()
        return connector

    def listenSSL(
        self,
        port: Any,
        factory: IProtocolFactory,
        contextFactory: ContextFactory,
        backlog: int = 50,
        interface: str = "",
    ) -> TcpPort:
        """Listen on a TCP port for TLS connections.  Raises ``CannotListenError``."""
        over_tls = TLSMemoryBIOFactory(contextFactory, False, factory, clock=IterationClock(self.turn))
        listening = self.listenTCP(port, over_tls, backlog, interface)
        listening._type = "TLS"
        return listening

    def connectSSL(
        self,
        host: str,
        port: int,
        factory: ClientFactory,
        contextFactory: ContextFactory,
        timeout: float = 30.0,
        bindAddress: Bind = None,
    ) -> IConnector:
        """Connect to a TCP port and start TLS, within ``timeout`` seconds for the connection."""
        over_tls: Any = TLSMemoryBIOFactory(contextFactory, True, factory, clock=IterationClock(self.turn))
        return self.connectTCP(host, port, over_tls, timeout, bindAddress)

    def listenUNIX(
        self,
        address: Any,
        factory: IProtocolFactory,
        backlog: int = 50,
        mode: int = 0o666,
        wantPID: bool = False,
    ) -> UnixPort:
        """Listen on a UNIX stream socket.  Raises ``CannotListenError``."""
        listening = UnixPort(address, factory, backlog, mode, self, wantPID)
        listening.startListening()
        return listening

    def connectUNIX(
        self, address: str | bytes, factory: ClientFactory, timeout: float = 30, checkPID: bool = False
    ) -> IConnector:
        """Connect to a UNIX stream socket, within ``timeout`` seconds."""
        connector = UnixConnector(address, factory, timeout, self, checkPID)
        connector.connect()
        return connector

    def listenUDP(
        self, port: int, protocol: AbstractDatagramProtocol, interface: str = "", maxPacketSize: int = 8192
    ) -> UdpPort:
        """Receive and send datagrams on a UDP port.  Raises ``CannotListenError``."""
        listening = UdpPort(port, protocol, interface, maxPacketSize, self)
        listening.startListening()
        return listening

    def listenMulticast(
        self,
        port: int,
        protocol: AbstractDatagramProtocol,
        interface: str = "",
        maxPacketSize: int = 8192,
        listenMultiple: bool = False,
    ) -> MulticastPort:
        """Receive and send datagrams on a UDP port that can join groups.  Raises ``CannotListenError``."""
        reactor: Any = self  # a reactor, once this is mixed in
        listening = MulticastPort(port, protocol, interface, maxPacketSize, reactor, listenMultiple)
        listening.startListening()
        return listening

    def adoptStreamPort(self, fileDescriptor: int, addressFamily: int, factory: IProtocolFactory) -> IListeningPort:
        """Accept from a listening socket that somebody else made.

        Its options stay as they are, and so does its backlog, except that a UNIX socket, which does not tell what it
        has, gets the system's maximum. The file of a UNIX socket belongs to who made it: neither is its mode changed,
        nor is it removed at the end.
        """
        if addressFamily not in _STREAM_FAMILIES:
            raise UnsupportedAddressFamily(addressFamily)
        listening: Any  # Twisted's two ports have no typed base in common
        if addressFamily == socket.AF_UNIX:
            listening = UnixPort._fromListeningDescriptor(self, fileDescriptor, factory)
            listening.backlog = socket.SOMAXCONN
            listening._bindPath = b"\0" + listening._bindPath  # Twisted's port takes it for one without a file
            listening._shouldShutdown = False  # it would end for all who have it, as with TCP
        else:
            listening = TcpPort._fromListeningDescriptor(self, fileDescriptor, addressFamily, factory)
        listening.startListening()
        return listening  # type: ignore[no-any-return]

    def adoptStreamConnection(
        self, fileDescriptor: int, addressFamily: int, factory: IProtocolFactory
    ) -> Stream | None:
        """Serve a connected socket that somebody else made; return its transport, or None if the factory refused it."""
        if addressFamily not in _STREAM_FAMILIES:
            raise UnsupportedAddressFamily(addressFamily)
        sock = socket.fromfd(fileDescriptor, addressFamily, socket.SOCK_STREAM)
        sock.setblocking(False)
        stream: Any  # one of two classes, whose addresses differ
        if addressFamily == socket.AF_UNIX:
            stream = UnixServer(self.turn, PendingTransport(sock), None)
            address = stream.getHost()  # the peer has no name
        else:
            stream = TcpServer(self.turn, PendingTransport(sock), None)
            address = stream.getPeer()
            stream.sessionno = address.port
        protocol: Any = factory.buildProtocol(address)
        if protocol is None:
            sock.close()
            return None
        hand_over(stream, sock)
        stream.open(protocol)
        return stream  # type: ignore[no-any-return]

    def adoptDatagramPort(
        self, fileDescriptor: int, addressFamily: int, protocol: AbstractDatagramProtocol, maxPacketSize: int = 8192
    ) -> IListeningPort:
        """Receive and send on a UDP socket that somebody else made."""
        if addressFamily not in _DATAGRAM_FAMILIES:
            raise UnsupportedAddressFamily(addressFamily)
        listening: Any = UdpPort._fromListeningDescriptor(self, fileDescriptor, addressFamily, protocol, maxPacketSize)
        listening.startListening()
        return listening  # type: ignore[no-any-return]

    # Native transports

    def opened(self, native: Native) -> None:
        """Note a stream or port that has begun to use a native transport."""
        self._native.add(native)

    def closed(self, native: Native) -> None:
        """Forget a stream or port."""
        self._native.discard(native)

    # IReactorFDSet

    def addReader(self, reader: IReadDescriptor) -> None:
        """Watch ``reader``; a native transport is resumed."""
        if isinstance(reader, Native):
            reader.startReading()
        else:
            super().addReader(reader)

    def removeReader(self, reader: IReadDescriptor) -> None:
        """Stop watching ``reader``; a native transport is paused."""
        if isinstance(reader, Native):
            reader.stopReading()
        else:
            super().removeReader(reader)

    def addWriter(self, writer: IWriteDescriptor) -> None:
        """Watch ``writer``; a native transport sends of itself."""
        if not isinstance(writer, Native):
            super().addWriter(writer)

    def removeWriter(self, writer: IWriteDescriptor) -> None:
        """Stop watching ``writer``; a native transport is left to send what it has."""
        if not isinstance(writer, Native):
            super().removeWriter(writer)

    def removeAll(self) -> list[Any]:
        """Stop watching everything that is being watched, and return it."""
        natives = [native for native in self._native if _watched(native)]
        self._native.difference_update(natives)
        for native in natives:
            native.stopReading()
        return [*super().removeAll(), *natives]

    def getReaders(self) -> list[Any]:
        """Return what is being read from."""
        return [*super().getReaders(), *(native for native in self._native if native.reading)]

    def getWriters(self) -> list[Any]:
        """Return what has output that the kernel has not taken."""
        return [*super().getWriters(), *filter(_waiting, self._native)]

    # IReactorCore

    def run(self, installSignalHandlers: bool = True) -> None:
        """Run until ``stop``."""
        context.call(self._log_context.pushed(), super().run, installSignalHandlers)

    def _signalsFactory(self) -> Signals:
        return Signals(ReactorBase._signalsFactory(self), self.turn.loop)

    # IReactorTime.  The base class asks for the time and sorts all new calls at each call; only the earliest matters.

    seconds = staticmethod(lambda: time.monotonic() + _AHEAD_S)
    monotonic = staticmethod(time.monotonic)  # for differences alone, at a third of the cost

    def callLater(self, delay: float, callable: Callable[..., Any], *args: object, **kw: object) -> DelayedCall:
        """Call ``callable`` after ``delay`` seconds, to the next millisecond."""
        call = ReactorBase.callLater(self, delay, callable, *args, **kw)
        if call.time < self._wake_at:
            self._wake(call.time)
        return call

    def _moveCallLaterSooner(self, delayedCall: DelayedCall) -> None:
        ReactorBase._moveCallLaterSooner(self, delayedCall)
        if self._wake_at > 0:
            self._reschedule()

    def _wake(self, when: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._wake_at = when
        # Rounded up: a timer that fires early finds nothing to do, and would be set again and again until it is time.
        ticks = math.ceil((when - self.seconds()) / _TICK_S)
        self._timer = self.turn.loop.call_later(max(0, ticks) * _TICK_S, self._onTimer)

    def _onTimer(self) -> None:
        self._wake_at = -math.inf
        self._timer = None
        try:
            self.runUntilCurrent()
        finally:
            self._wake_at = math.inf
            self._reschedule()

    def _reschedule(self) -> None:
        wait = self.timeout()
        if wait is not None:
            self._wake(self.seconds() + wait)

    # IReactorFromThreads

    def callFromThread(  # type: ignore[override]  # the base classes disagree on the first name
        self, callable: Callable[..., Any], *args: object, **kwargs: object
    ) -> None:
        """Call ``callable`` in the reactor's thread as soon as possible; may be called from threads and signals."""
        loop = self.turn.loop
        if threadable.isInIOThread():
            # One round more, so that a call that asks for itself again lets what is due come first.
            loop.call_soon_threadsafe(loop.call_soon, _run_from_thread, callable, args, kwargs)
        else:
            loop.call_soon_threadsafe(_run_from_thread, callable, args, kwargs)


def _waiting(native: Native) -> bool:
    return isinstance(native, Stream) and native.waiting


def _watched(native: Native) -> bool:
    return native.reading or _waiting(native)


def _run_from_thread(function: Callable[..., Any], args: tuple[object, ...], kwargs: dict[str, object]) -> None:
    with _log.failuresHandled("while handling thread call"):
        function(*args, **kwargs)


def _log_loop_error(loop: asyncio.AbstractEventLoop, details: dict[str, Any]) -> None:
    message = details.get("message", "unhandled error")
    failed = details.get("exception")
    if failed is None:
        _log.error("uvloop: {message}", message=message)
    else:
        _log.failure("uvloop: {message}", failure=Failure(failed), message=message)


def install(loop: asyncio.AbstractEventLoop | None = None) -> None:
    """Make this Twisted's reactor, and its loop the current one of asyncio.  Raises if there is a reactor already."""
    reactor = UvReactor(loop)
    asyncio.set_event_loop(reactor.turn.loop)
    installReactor(reactor)
