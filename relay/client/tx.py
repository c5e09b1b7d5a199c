"""The relay client for Twisted.

    client = await connect(reactor, "tcp://127.0.0.1:8000", user="ann")
    await client.publish("room.1", {"text": "hello"})

Run coroutines that use it with ``Deferred.fromCoroutine`` or ``twisted.internet.task.react``. Connecting installs a
monotonic clock on the reactor (``relay.util.monotonic_clock``), because Twisted's own timeouts stall when the system
clock is set back.
"""

from __future__ import annotations

import os
import random
import socket
import threading
from collections.abc import Callable, Coroutine, Generator, Sequence
from typing import Any, Unpack

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.error import CannotListenError, DNSLookupError
from twisted.internet.interfaces import (
    IDelayedCall,
    IPushProducer,
    IReactorFDSet,
    IReadDescriptor,
    IResolutionReceiver,
)
from twisted.internet.protocol import DatagramProtocol, Factory, Protocol, connectionDone
from twisted.logger import Logger
from twisted.python import threadable
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.client.api import Client, Settings, open_client
from relay.client.options import DATAGRAM_BUFFER_BYTES, ClientOptions, TlsFiles
from relay.client.protocol.reconnect import Address
from relay.client.runtime import Runtime, Task, Waiter, _WrongEventLoop
from relay.client.transports.adapter import TransportAdapter
from relay.client.transports.datagram import SCHEMES, DatagramOpening, Make, connection_factory_for, in_turn
from relay.client.transports.proxied import CANNOT_BE_PROXIED, PROXIED_SCHEMES
from relay.config._server_address import ServerAddress, TlsParameters
from relay.errors import ConfigError, Unavailable
from relay.util import platforms
from relay.util.client_tls import TlsContext
from relay.util.coroutines import drop_driving_frames, wait_for_deferred
from relay.util.dialer import dialer_for, proxied_dialer_for
from relay.util.monotonic_clock import make_steady
from relay.util.name_resolution import resolver_for
from relay.util.reactor_interface import IReactor

__all__ = ["Client", "ClientOptions", "connect"]

log = Logger()

CONNECT_TIMEOUT_S = 600
"""The timeout given to Twisted's endpoints. It is long so that the client's own ``connect_timeout_s`` expires first."""
_DATAGRAM_BYTES_MAX = 8192  # Twisted's default.


async def connect(reactor: Any, *urls: str, **settings: Unpack[Settings]) -> Client:
    """Connect to one of ``urls`` using ``reactor``, and return the client once it has a session.

    See :func:`relay.client.api.open_client` for the keyword arguments and errors.
    """
    options = settings.get("options") or ClientOptions()
    return await open_client(TwistedRuntime(reactor, options), random.random, urls, **settings)


class _DeferredWaiter:
    """A ``Waiter`` backed by a Deferred."""

    __slots__ = ("_deferred",)

    def __init__(self) -> None:
        self._deferred: Deferred[Any] = Deferred()

    def succeed(self, value: Any) -> None:
        if not self._deferred.called:
            self._deferred.callback(value)

    def fail(self, error: BaseException) -> None:
        if not self._deferred.called:
            self._deferred.errback(error)

    def __await__(self) -> Generator[Any, Any, Any]:
        return wait_for_deferred(self._deferred)


@implementer(IPushProducer)
class _StreamProtocol(Protocol):
    """Forwards a stream connection's data and flow control events to a ``TransportAdapter``."""

    def __init__(self, adapter: TransportAdapter) -> None:
        self._adapter = adapter

    # --- IProtocol ------------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        transport: Any = self.transport
        transport.registerProducer(self, True)
        self._adapter.opened(_StreamTransport(transport))

    def dataReceived(self, data: bytes) -> None:
        self._adapter.received(data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._adapter.lost(reason.getErrorMessage())

    # --- IPushProducer ----------------------------------------------------------------------------------------------

    def pauseProducing(self) -> None:
        self._adapter.writable(False)

    def resumeProducing(self) -> None:
        self._adapter.writable(True)

    def stopProducing(self) -> None:
        """Do nothing: ``connectionLost`` follows."""


class _StreamTransport:
    """Adapts a Twisted transport to ``relay.client.runtime.Transport``."""

    def __init__(self, transport: Any) -> None:
        self._transport = transport
        self.write = transport.write

    def close(self) -> None:
        """Close after flushing.

        The producer is unregistered first, because Twisted keeps a TLS connection open while it has a producer.
        """
        self._transport.unregisterProducer()
        self._transport.loseConnection()

    def abort(self) -> None:
        abort = getattr(self._transport, "abortConnection", self._transport.loseConnection)
        abort()


class _DatagramProtocol(DatagramProtocol):
    """Forwards the events of a connected UDP socket to a ``DatagramConnection``."""

    noisy = False

    def __init__(self, factory: Make, host: str, port: int) -> None:
        self._remote = host, port
        self.connection = factory(self._send, self._close_socket)

    def startProtocol(self) -> None:
        transport: Any = self.transport
        transport.getHandle().setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, DATAGRAM_BUFFER_BYTES)
        transport.connect(*self._remote)
        self.connection.start()

    def datagramReceived(self, datagram: bytes, addr: object) -> None:
        self.connection.datagram(datagram)

    def connectionRefused(self) -> None:
        self.connection.refused("Connection was refused by other side")

    def _send(self, datagrams: Sequence[bytes]) -> None:
        transport: Any = self.transport
        if transport is None:
            return  # Already closed, for example because another address responded first.
        for datagram in datagrams:
            transport.write(datagram)

    def _close_socket(self) -> None:
        transport: Any = self.transport
        if transport is not None:
            transport.stopListening()


@implementer(IResolutionReceiver)
class _AddressReceiver:
    """Collects the results of a DNS lookup. ``result`` fires with the addresses, or fails with ``DNSLookupError``."""

    def __init__(self) -> None:
        self.result: Deferred[list[str]] = Deferred()
        self._hosts: list[str] = []

    def resolutionBegan(self, resolutionInProgress: object) -> None:  # noqa: N802, N803 - Twisted's names
        """Do nothing."""

    def addressResolved(self, address: Any) -> None:  # noqa: N802 - Twisted's name; Any: IPv4Address or IPv6Address
        self._hosts.append(address.host)

    def resolutionComplete(self) -> None:  # noqa: N802 - Twisted's name
        if self._hosts:
            self.result.callback(self._hosts)
        else:
            self.result.errback(DNSLookupError("no address was found"))


class TwistedRuntime:
    """Implements ``relay.client.runtime.Runtime`` on a Twisted reactor."""

    def __init__(self, reactor: IReactor, options: ClientOptions, *, _keeps_clock: bool = False) -> None:
        if not _keeps_clock:
            make_steady(reactor)
        self._reactor = reactor
        self._options = options
        self._tls = options.tls
        self._thread_id = threading.get_ident()

    def now(self) -> float:
        return float(self._reactor.seconds())

    def call_at(self, at: float, call: Callable[[], None]) -> Task:
        return _Timer(self._reactor.callLater(max(0.0, at - self.now()), call))

    def _is_in_reactor_thread(self) -> bool:
        # Twisted knows the thread only once a reactor has run.
        return threading.get_ident() == self._thread_id or threadable.isInIOThread()

    def _check_caller(self) -> None:
        if not self._is_in_reactor_thread():
            raise _WrongEventLoop("twisted.internet.threads.blockingCallFromThread")

    def _call_soon_threadsafe(self, call: Callable[[], None]) -> None:
        if self._is_in_reactor_thread():
            self._reactor.callLater(0, call)
        else:
            self._reactor.callFromThread(call)

    def waiter(self) -> Waiter:
        return _DeferredWaiter()

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> Task:
        """Run ``coroutine`` in the background. It starts synchronously."""
        deferred = Deferred.fromCoroutine(coroutine)
        deferred.addErrback(self._log_failure)
        return deferred

    def _log_failure(self, failure: Failure) -> None:
        drop_driving_frames(failure)
        if not failure.check(CancelledError):
            log.failure("a background task", failure)

    def watch(self, descriptor: int, readable: Callable[[], None]) -> Task:
        reader = _Reader(self._reactor, descriptor, readable)
        self._reactor.addReader(reader)
        return reader

    async def resolve(self, host: str) -> list[str]:
        receiver = _AddressReceiver()
        resolver_for(self._reactor).resolveHostName(receiver, host, transportSemantics="UDP")
        try:
            return in_turn(await receiver.result)
        except DNSLookupError as error:
            raise Unavailable(f"{host}: {error}") from None

    def random_bytes(self, size: int) -> bytes:
        return os.urandom(size)

    def report(self, what: str, error: BaseException) -> None:
        log.failure("{what}", Failure(error), what=what)

    def _warn(self, text: str) -> None:
        log.warn("{text}", text=text)

    def open(self, address: Address, line: TransportAdapter) -> Task:
        if self._options.proxy and address.scheme not in PROXIED_SCHEMES:
            return self.spawn(self._refuse(line, CANNOT_BE_PROXIED))
        if address.scheme in SCHEMES:
            opening = DatagramOpening()
            opening.task = self.spawn(self._open_datagrams(address, line, opening))
            return opening
        if address.scheme.startswith("unix") and not platforms.IS_POSIX:
            return self.spawn(self._refuse(line, platforms.NO_UNIX_SOCKETS))

        try:
            endpoint = self._create_endpoint(address)
        except (OSError, ValueError) as error:  # A certificate file or the host name is unusable.
            return self.spawn(self._refuse(line, str(error)))

        factory = Factory.forProtocol(lambda: _StreamProtocol(line))
        factory.noisy = False  # Otherwise Twisted logs two lines per attempt throughout an outage.
        deferred: Deferred[Any] = endpoint.connect(factory)
        deferred.addErrback(lambda failure: line.lost(failure.getErrorMessage()))
        return deferred

    async def _open_datagrams(self, address: Address, adapter: TransportAdapter, opening: DatagramOpening) -> None:
        try:
            ip = address.at
            if not ip:
                receiver = _AddressReceiver()
                resolver_for(self._reactor).resolveHostName(
                    receiver, address.host, address.port, transportSemantics="UDP"
                )
                ips = in_turn(await receiver.result)
                ip = ips[0]
                if len(ips) > 1:
                    adapter.told(ips)

            protocol = _DatagramProtocol(
                connection_factory_for(address, self._options, self, adapter), ip, address.port
            )
            opening.connection = protocol.connection
            self._reactor.listenUDP(0, protocol, interface="::" if ":" in ip else "", maxPacketSize=_DATAGRAM_BYTES_MAX)
        except (ConfigError, DNSLookupError, CannotListenError) as error:
            adapter.lost(str(error))

    async def _refuse(self, adapter: TransportAdapter, reason: str) -> None:
        adapter.lost(reason)

    def _create_endpoint(self, address: Address) -> Any:
        if address.scheme == "unix":
            return dialer_for(self._reactor, ServerAddress(path=address.path, timeout_s=CONNECT_TIMEOUT_S))
        if address.scheme == "unixpacket":
            from relay.util.unix_packet_dialer import packet_endpoint  # Windows cannot import it.

            return packet_endpoint(self._reactor, address.path, CONNECT_TIMEOUT_S)
        tls = _tls_parameters(self._tls) if address.tls else None
        server = ServerAddress(address.host, address.port, tls, timeout_s=CONNECT_TIMEOUT_S)
        if self._options.proxy:
            return proxied_dialer_for(self._reactor, server, self._options.proxy)
        return dialer_for(self._reactor, server)


@implementer(IReadDescriptor)
class _Reader:
    def __init__(self, reactor: IReactorFDSet, descriptor: int, readable: Callable[[], None]) -> None:
        self._reactor = reactor
        self._descriptor = descriptor
        self._readable = readable

    def cancel(self) -> None:
        self._reactor.removeReader(self)

    def fileno(self) -> int:
        return self._descriptor

    def doRead(self) -> None:  # noqa: N802 - Twisted's name
        self._readable()

    def connectionLost(self, reason: Failure) -> None:
        """Do nothing: the descriptor's owner closes it."""

    def logPrefix(self) -> str:
        return "udp"


class _Timer:
    def __init__(self, call: IDelayedCall) -> None:
        self._call = call

    def cancel(self) -> None:
        if self._call.active():
            self._call.cancel()


def tls_options(files: TlsFiles, host: str) -> Any:
    """Create TLS options that verify ``host``. Raises ``OSError`` if a file cannot be read."""
    return TlsContext(_tls_parameters(files)).creator_for(host)


def _tls_parameters(files: TlsFiles) -> TlsParameters:
    names = (files.server_name,) if files.server_name else ()
    return TlsParameters(ca=files.ca or "", certificate=files.certificate or "", key=files.key or "", names=names)


_check: type[Runtime] = TwistedRuntime
