"""Outgoing TCP and UNIX connections for the uvloop reactor.

Twisted's own connector classes still manage the connection state, the timeout and the factory. An ``Attempt`` takes the
place of Twisted's client transport until the socket is connected::

    create socket, bind ─▶ (next iteration) resolve ─▶ connect ─▶ writable ─▶ hand over to uvloop ─▶ stream
         └──────────────────────────────────┴──────────┴──────────┴── error or timeout ─▶ connectionFailed

The attempt waits until the socket becomes writable, and then hands the socket over to a uvloop transport.
"""
# ruff: noqa: N802 - the names of methods and arguments are Twisted's

from __future__ import annotations

import os
import socket
from errno import EAGAIN, EINPROGRESS, EISCONN
from typing import Any

from twisted.internet import tcp, unix
from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.address import UNIXAddress
from twisted.internet.base import BaseConnector
from twisted.internet.defer import maybeDeferred
from twisted.internet.error import BadFileError, ConnectBindError, UserError, getConnectError
from twisted.internet.protocol import ClientFactory, Protocol
from twisted.python import lockfile
from twisted.python.failure import Failure

from relay.reactor.stream import PendingTransport, Stream, hand_over
from relay.reactor.tcp import TcpClient
from relay.reactor.unix import UnixClient

_UNIX_RETRY_INTERVAL_S = 0.01  # a UNIX socket with a full backlog cannot be polled, so connecting is retried

Bind = Any  # None, (host, port), or the object that Twisted's makeBinding returns


class Attempt:
    """One connection attempt, which its connector treats as a transport that is not yet connected."""

    logstr = "Uninitialized"  # as in Twisted, until there is a protocol

    def __init__(self, connector: Any, reactor: Any) -> None:
        self.connector = connector
        self.reactor = reactor
        self.socket: socket.socket | None = None
        self._is_watching = False

    def prepare(self) -> None:
        """Create and bind the socket.

        Connecting starts in the next reactor iteration, and a bind error is reported then.
        """
        try:
            self.socket = self.make_socket()
        except OSError as error:
            self.reactor.callLater(0, self.failIfNotConnected, ConnectBindError(error.errno, error.strerror))
        else:
            self.reactor.callLater(0, self.start)

    def make_socket(self) -> socket.socket:
        """Return a non-blocking socket, bound if requested. Raises ``OSError``."""
        raise NotImplementedError

    def find_address(self) -> Any:
        """Find the address to connect to."""
        raise NotImplementedError

    def make_stream(self, sock: socket.socket, address: Any) -> Stream:
        """Return a stream for the socket, which is connected to ``address``."""
        raise NotImplementedError

    def start(self) -> None:
        """Find the address, then connect to it."""
        maybeDeferred(self.find_address).addCallback(self.connect).addErrback(self.failIfNotConnected)

    def connect(self, address: Any) -> None:
        """Start connecting the socket. The attempt ends with a call to ``_connected`` or ``failIfNotConnected``."""
        sock = self.socket
        if sock is None:
            return  # cancelled in the meantime

        error_number = sock.connect_ex(address)
        loop = self.reactor.turn.loop
        if error_number in (0, EISCONN):
            self._connected(sock, address)
        elif error_number == EINPROGRESS:
            self._is_watching = True
            loop.add_writer(sock.fileno(), self._on_writable, sock, address)
        elif error_number == EAGAIN and sock.family == socket.AF_UNIX:
            loop.call_later(_UNIX_RETRY_INTERVAL_S, self.connect, address)
        else:
            self.failIfNotConnected(getConnectError((error_number, os.strerror(error_number))))

    def _on_writable(self, sock: socket.socket, address: Any) -> None:
        error_number = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if error_number:
            self.failIfNotConnected(getConnectError((error_number, os.strerror(error_number))))
        else:
            self._unwatch(sock)
            self._connected(sock, address)

    def _unwatch(self, sock: socket.socket) -> None:
        if self._is_watching:
            self._is_watching = False
            self.reactor.turn.loop.remove_writer(sock.fileno())

    def _connected(self, sock: socket.socket, address: Any) -> None:
        connector = self.connector
        stream: Any = self.make_stream(sock, address)
        hand_over(stream, sock)
        self.connector = self.socket = None
        connector.transport = stream

        protocol = connector.buildProtocol(stream.getPeer())
        stream.open(protocol if protocol is not None else Protocol())
        if protocol is None:
            stream.loseConnection()

    # Called by the connector

    def failIfNotConnected(self, reason: BaseException | Failure) -> None:
        """Fail with ``reason``, unless the attempt has already succeeded or failed."""
        connector = self.connector
        self.connector = None
        if connector is None:
            return

        sock = self.socket
        self.socket = None
        if sock is not None:
            self._unwatch(sock)
            sock.close()
        connector.connectionFailed(reason if isinstance(reason, Failure) else Failure(reason))

    def stopConnecting(self) -> None:
        """Cancel the attempt."""
        self.failIfNotConnected(UserError())


class TcpAttempt(Attempt):
    """An attempt to connect to a host and port."""

    def __init__(self, connector: TcpConnector, reactor: Any) -> None:
        super().__init__(connector, reactor)
        self._host: str = connector.host
        self._port: int = connector.port
        self._bind: Bind = connector.bindAddress

    def make_socket(self) -> socket.socket:
        """Return a TCP socket that is bound to the connector's ``bindAddress``.

        The socket has the address family of the host's IP address. For a host name, it uses IPv4.
        """
        family = socket.AF_INET6 if isIPv6Address(self._host) else socket.AF_INET
        sock = socket.socket(family, socket.SOCK_STREAM)
        sock.setblocking(False)
        if self._bind is not None:
            try:
                bind(sock, self._bind)
            except BaseException:
                sock.close()
                raise
        return sock

    def find_address(self) -> Any:
        """Return the host's address. A host name is looked up with the reactor's resolver. May raise ``OSError``."""
        if isIPAddress(self._host):
            return (self._host, self._port)
        if isIPv6Address(self._host):
            address = _numeric_ipv6(self._host, self._port)
            host = socket.getnameinfo(address, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0]
            return (host, *address[1:])
        return self.reactor.resolve(self._host).addCallback(lambda host: (host, self._port))

    def make_stream(self, sock: socket.socket, address: Any) -> TcpClient:
        """Return a stream for the socket, which is connected to ``address``."""
        stream = TcpClient(self.reactor.turn, PendingTransport(sock), self.connector)
        stream.addr = (self._host, self._port, *address[2:])
        stream.realAddress = address
        return stream


class UnixAttempt(Attempt):
    """An attempt to connect to a path."""

    def __init__(self, connector: UnixConnector, reactor: Any) -> None:
        super().__init__(connector, reactor)
        self._path = os.fsencode(UNIXAddress(connector.address).name or b"")
        self._check_pid = connector.checkPID

    def make_socket(self) -> socket.socket:
        """Return a UNIX stream socket."""
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        sock.setblocking(False)
        return sock

    def find_address(self) -> bytes:
        """Return the socket path. Raises ``BadFileError`` if ``checkPID`` is set and no process holds its lock file."""
        if self._check_pid and not lockfile.isLocked(self._path + b".lock"):
            raise BadFileError(self._path)
        return self._path

    def make_stream(self, sock: socket.socket, address: bytes) -> UnixClient:
        """Return a stream for the socket."""
        return UnixClient(self.reactor.turn, PendingTransport(sock), self.connector)


class _ReleasingConnector(BaseConnector):
    """A connector that releases an endpoint's factory when the connection has failed or ended.

    That factory refers to its connector and to the protocol, so the cycle would keep all of the connection's state. An
    endpoint never uses a connector twice. Any other factory stays, because it may call ``connect`` again.
    """

    def connectionFailed(self, reason: Failure) -> None:
        super().connectionFailed(reason)
        self._release_endpoint_factory()

    def connectionLost(self, reason: Failure) -> None:
        super().connectionLost(reason)
        self._release_endpoint_factory()

    def _release_endpoint_factory(self) -> None:
        if self.state == "disconnected" and type(self.factory).__module__ == "twisted.internet.endpoints":
            self.factory = ClientFactory()


class TcpConnector(_ReleasingConnector, tcp.Connector):
    """Twisted's TCP connector, adapted to use ``TcpAttempt``."""

    def _makeTransport(self) -> TcpAttempt:  # type: ignore[override]  # Twisted's type is its own transport
        attempt = TcpAttempt(self, self.reactor)
        attempt.prepare()
        return attempt


class UnixConnector(_ReleasingConnector, unix.Connector):
    """Twisted's UNIX connector, adapted to use ``UnixAttempt``."""

    def _makeTransport(self) -> UnixAttempt:  # type: ignore[override]  # Twisted's type is its own transport
        attempt = UnixAttempt(self, self.reactor)
        attempt.prepare()
        return attempt


def bind(sock: socket.socket, binding: Bind) -> None:
    """Bind ``sock`` to the address in ``binding``, and apply its reuse options. Raises ``OSError``."""
    if isinstance(binding, tuple):
        binding = tcp.makeBinding(*binding)
    if binding._reuseAddress:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if binding._reusePort:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    host = binding._address
    port = binding._port
    sock.bind(_numeric_ipv6(host, port) if isIPv6Address(host) else (host, port))


def _numeric_ipv6(host: str, port: int) -> tuple[str, int, int, int]:
    # Only getaddrinfo can convert a zone name (RFC 4007 section 11) to a number. It would also wrap an out-of-range
    # port silently, so it is given a dummy port.
    flags = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
    address = socket.getaddrinfo(host, 1, socket.AF_INET6, socket.SOCK_STREAM, 0, flags)[0][4]
    return (str(address[0]), port, int(address[2]), int(address[3]))  # type: ignore[misc]  # four parts for AF_INET6
