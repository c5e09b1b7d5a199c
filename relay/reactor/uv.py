"""A Twisted reactor that extends the asyncio reactor to use uvloop's native transports.

A "native" transport is one whose socket uvloop reads and writes itself. This table shows which module implements each
part of the reactor::

    listenTCP, listenSSL, listenUNIX, adoptStreamPort      port.py        uvloop accepts
    connectTCP, connectSSL, connectUNIX                    connector.py   connects, then hands over to uvloop
    their connections, and adoptStreamConnection           stream.py      uvloop reads and writes
    listenUDP, listenMulticast, adoptDatagramPort          datagram.py    uvloop receives
    end-of-iteration callbacks, write coalescing           iteration.py, writer.py
    serving busy connections in turn                       read_queue.py
    processes, terminals, standard input, UNIX datagrams,
    other users of addReader and addWriter                 inherited      the loop's add_reader and add_writer
    timers, threads, signals                               inherited, with optimizations in this module

Call ``relay.reactor.uv.install()`` before anything imports ``twisted.internet.reactor``, or use ``twistd --reactor=uv``
or ``trial --reactor=uv``.
"""
# ruff: noqa: N802, N803 - the names of methods and arguments are Twisted's
# mypy: disallow-untyped-calls=False
# Most of Twisted's asyncio reactor has no types.

from __future__ import annotations

import asyncio
import contextvars
import math
import socket
import time
from collections.abc import Callable
from functools import cached_property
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

from relay.reactor.completions import CompletionQueue
from relay.reactor.connector import Bind, TcpConnector, UnixConnector
from relay.reactor.datagram import MulticastPort, NativeDatagrams, UdpPort
from relay.reactor.iteration import IReactorTurn, IterationClock, LazyLogContext, LoopIteration
from relay.reactor.port import AdoptedUnixPort, NativePort, TcpPort, UnixPort
from relay.reactor.read_queue import Priority
from relay.reactor.signals import Signals, watch_child
from relay.reactor.stream import PendingTransport, Stream, hand_over
from relay.reactor.tcp import TcpServer
from relay.reactor.tls import ContextFactory
from relay.reactor.unix import UnixServer

_log = Logger()

Native = Stream | NativePort | NativeDatagrams

#: Reactor time is the Unix time at start-up plus elapsed monotonic time. It is unaffected by changes to the system
#: clock, and does not advance while the host is suspended.
_MONOTONIC_TO_UNIX_S = time.time() - time.monotonic()

#: Timers of the loop count whole milliseconds.
_TICK_S = 0.001

_STREAM_FAMILIES = (socket.AF_INET, socket.AF_INET6, socket.AF_UNIX)
_DATAGRAM_FAMILIES = (socket.AF_INET, socket.AF_INET6)


@implementer(IReactorTurn)
class UvReactor(AsyncioSelectorReactor):
    """A Twisted reactor that runs on the uvloop loop ``loop``, or by default on a new one."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        loop = loop if loop is not None else uvloop.new_event_loop()
        loop.set_exception_handler(_log_loop_error)
        self.turn = LoopIteration(loop, self)
        self._native: set[Native] = set()
        self._log_context = LazyLogContext(self.turn)
        self._wake_at = math.inf  # when _onTimer is due, in seconds of the reactor; -inf while it runs
        self._timer: asyncio.TimerHandle | None = None
        self._timer_has_delay = False
        # All delayed calls share one timer, so they must not run in the context of whichever code happened to set it.
        self._context = contextvars.copy_context()
        super().__init__(loop)

    # IReactorTurn

    def callAtTurnEnd(self, callable: Callable[[], object]) -> None:
        """Run ``callable`` at the end of this reactor iteration, before buffered writes are sent. Costs 0.2 us.

        See ``relay.reactor.iteration.IReactorTurn``.
        """
        self.turn.call(callable)

    def callInNextTurn(self, callable: Callable[[], object]) -> None:
        """Run ``callable`` once the current callback has returned, without a timer or a wake-up of the loop.

        Call this only from the reactor thread. Callbacks run in the order in which they were added.
        """
        self.turn.loop.call_soon(callable, context=self._context.copy())

    # IReactorTCP, IReactorSSL, IReactorUNIX, IReactorUDP, IReactorMulticast and IReactorSocket
    # A backlog is passed to the operating system unchanged.

    def listenTCP(self, port: Any, factory: IProtocolFactory, backlog: int = 50, interface: str = "") -> TcpPort:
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
        tls_factory = TLSMemoryBIOFactory(contextFactory, False, factory, clock=IterationClock(self.turn))
        listening = self.listenTCP(port, tls_factory, backlog, interface)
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
        """Connect to a TCP port and start TLS. ``timeout`` applies only to establishing the TCP connection."""
        tls_factory: Any = TLSMemoryBIOFactory(contextFactory, True, factory, clock=IterationClock(self.turn))
        return self.connectTCP(host, port, tls_factory, timeout, bindAddress)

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
        """Listen on a UDP port that can join multicast groups. Raises ``CannotListenError``."""
        reactor: Any = self
        listening = MulticastPort(port, protocol, interface, maxPacketSize, reactor, listenMultiple)
        listening.startListening()
        return listening

    def adoptStreamPort(self, fileDescriptor: int, addressFamily: int, factory: IProtocolFactory) -> IListeningPort:
        """Accept connections on an existing listening socket.

        The socket's options and backlog are preserved. The backlog of a UNIX socket cannot be queried, so it is set to
        the system maximum. A UNIX socket's file is left to its creator: its mode is not changed and it is not removed.
        """
        if addressFamily not in _STREAM_FAMILIES:
            raise UnsupportedAddressFamily(addressFamily)

        listening: Any  # Twisted's two ports have no typed base in common
        if addressFamily == socket.AF_UNIX:
            listening = AdoptedUnixPort._fromListeningDescriptor(self, fileDescriptor, factory)
        else:
            listening = TcpPort._fromListeningDescriptor(self, fileDescriptor, addressFamily, factory)
        listening.startListening()
        return listening  # type: ignore[no-any-return]

    def adoptStreamConnection(
        self, fileDescriptor: int, addressFamily: int, factory: IProtocolFactory
    ) -> Stream | None:
        """Serve an existing connected socket. Return its transport, or None if the factory rejects it."""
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
        """Receive and send datagrams on an existing UDP socket."""
        if addressFamily not in _DATAGRAM_FAMILIES:
            raise UnsupportedAddressFamily(addressFamily)
        listening: Any = UdpPort._fromListeningDescriptor(self, fileDescriptor, addressFamily, protocol, maxPacketSize)
        listening.startListening()
        return listening  # type: ignore[no-any-return]

    # Native transports

    def opened(self, native: Native) -> None:
        """Register a stream or port that uses a native transport."""
        self._native.add(native)

    def closed(self, native: Native) -> None:
        """Unregister a stream or port."""
        self._native.discard(native)

    # IReactorFDSet

    def addReader(self, reader: IReadDescriptor) -> None:
        """Watch ``reader`` for input. If it is a native transport, resume its reading instead."""
        if isinstance(reader, Native):
            reader.startReading()
        else:
            super().addReader(reader)

    def removeReader(self, reader: IReadDescriptor) -> None:
        """Stop watching ``reader``. If it is a native transport, pause its reading instead."""
        if isinstance(reader, Native):
            reader.stopReading()
        else:
            super().removeReader(reader)

    def addWriter(self, writer: IWriteDescriptor) -> None:
        """Watch ``writer``. Native transports are ignored, since they flush themselves."""
        if not isinstance(writer, Native):
            super().addWriter(writer)

    def removeWriter(self, writer: IWriteDescriptor) -> None:
        """Stop watching ``writer``. A native transport continues to send its buffered data."""
        if not isinstance(writer, Native):
            super().removeWriter(writer)

    def removeAll(self) -> list[Any]:
        """Remove and return all readers and writers."""
        natives = [native for native in self._native if _is_active(native)]
        self._native.difference_update(natives)
        for native in natives:
            native.stopReading()
        self.turn.read_queue.serve_class(Priority.INTERACTIVE)  # notifies the protocols of lost connections
        return [*super().removeAll(), *natives]

    def getReaders(self) -> list[Any]:
        """Return all active readers."""
        return [*super().getReaders(), *(native for native in self._native if native.reading)]

    def getWriters(self) -> list[Any]:
        """Return all writers, including native transports with unsent output."""
        return [*super().getWriters(), *filter(_has_unsent_output, self._native)]

    # IReactorCore

    def run(self, installSignalHandlers: bool = True) -> None:
        """Run until ``stop``."""
        self._context = contextvars.copy_context()
        context.call(self._log_context.pushed(), super().run, installSignalHandlers)

    def _signalsFactory(self) -> Signals:
        return Signals(ReactorBase._signalsFactory(self), self.turn.loop)

    # IReactorProcess

    def spawnProcess(self, *args: Any, **kwargs: Any) -> Any:
        """Start a child process. Its exit is noticed even if asyncio's subprocesses have taken over SIGCHLD."""
        child = super().spawnProcess(*args, **kwargs)
        watch_child(child, self.turn.loop)
        return child

    # IReactorTime. The base class reads the clock and sorts new calls every time, but only the earliest matters.

    seconds = staticmethod(lambda: time.monotonic() + _MONOTONIC_TO_UNIX_S)
    monotonic = staticmethod(time.monotonic)  # for measuring intervals, at a third of the cost

    def callLater(self, delay: float, callable: Callable[..., Any], *args: object, **kw: object) -> DelayedCall:
        """Call ``callable`` after ``delay`` seconds. The timer has a resolution of one millisecond."""
        call = ReactorBase.callLater(self, delay, callable, *args, **kw)
        if call.time < self._wake_at:
            self._set_timer(call.time)
        elif self._timer_has_delay and not delay:
            # The timer is overdue. The loop runs timers before its ready callbacks, without a poll in between, so a
            # call that reschedules itself would run twice while input waits.
            self._set_timer(self._wake_at)
        return call

    def _moveCallLaterSooner(self, delayedCall: DelayedCall) -> None:
        ReactorBase._moveCallLaterSooner(self, delayedCall)
        if self._wake_at > 0:
            self._reschedule()

    def _set_timer(self, when: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._wake_at = when
        # Round up, because a timer that fires early would be rescheduled repeatedly until it is due.
        ticks = math.ceil((when - self.seconds()) / _TICK_S)
        self._timer_has_delay = ticks > 0
        self._timer = self.turn.loop.call_later(max(0, ticks) * _TICK_S, self._onTimer, context=self._context.copy())

    def _onTimer(self) -> None:
        self._wake_at = -math.inf
        self._timer = None
        self._timer_has_delay = False
        try:
            self.runUntilCurrent()
        finally:
            self._wake_at = math.inf
            self._reschedule()

    def _reschedule(self) -> None:
        delay_s = self.timeout()
        if delay_s is not None:
            self._set_timer(self.seconds() + delay_s)

    # IReactorFromThreads

    @cached_property
    def completions(self) -> CompletionQueue:
        """The queue through which relay's stores report from their threads. It is not a public interface."""
        return CompletionQueue(self.turn.loop)

    def callFromThread(  # type: ignore[override]  # the base classes disagree on the first name
        self, callable: Callable[..., Any], *args: object, **kwargs: object
    ) -> None:
        """Call ``callable`` in the reactor's thread as soon as possible.

        This is safe in any thread or signal handler.
        """
        loop = self.turn.loop
        if threadable.isInIOThread():
            # Defer twice, so that a call that reschedules itself cannot starve other work.
            loop.call_soon_threadsafe(loop.call_soon, _run_from_thread, callable, args, kwargs)
            return
        try:
            loop.call_soon_threadsafe(_run_from_thread, callable, args, kwargs)
        except RuntimeError:
            # A thread can outlive the loop. As with Twisted's stopped reactors, its call then never runs.
            if not loop.is_closed():
                raise


def _has_unsent_output(native: Native) -> bool:
    return isinstance(native, Stream) and native.waiting


def _is_active(native: Native) -> bool:
    return native.reading or _has_unsent_output(native)


def _run_from_thread(function: Callable[..., Any], args: tuple[object, ...], kwargs: dict[str, object]) -> None:
    try:
        function(*args, **kwargs)
    except BaseException:  # noqa: BLE001 - logged, as by Twisted's reactors
        _log.failure("while handling thread call")


def _log_loop_error(loop: asyncio.AbstractEventLoop, details: dict[str, Any]) -> None:
    message = details.get("message", "unhandled error")
    exception = details.get("exception")
    if exception is None:
        _log.error("uvloop: {message}", message=message)
    else:
        _log.failure("uvloop: {message}", failure=Failure(exception), message=message)


def install(loop: asyncio.AbstractEventLoop | None = None) -> None:
    """Install this reactor, and make its event loop the current asyncio loop.

    Raises an exception if a reactor is already installed.
    """
    reactor = UvReactor(loop)
    asyncio.set_event_loop(reactor.turn.loop)
    installReactor(reactor)
