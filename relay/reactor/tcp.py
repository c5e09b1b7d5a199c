"""TCP connections for the uvloop reactor. These classes add addresses and socket options to ``Stream``."""
# ruff: noqa: N803, N815 - the names of methods and arguments are Twisted's

from __future__ import annotations

import socket
from typing import Any

from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.interfaces import ITCPTransport, ITLSTransport
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.reactor.handle import internet_address, log_prefix_of
from relay.reactor.stream import Stream
from relay.reactor.tls import ContextFactory, start_tls


@implementer(ITCPTransport, ITLSTransport)
class TcpStream(Stream):
    """A TCP connection."""

    __slots__ = ()

    #: Whether this side is the TLS client when ``startTLS`` does not say otherwise.
    is_client = False

    #: The initial value of TCP_NODELAY, which uvloop sets on every connection.
    nodelay = True

    #: Whether TLS is active. Prefer checking for ``ISSLTransport``.
    TLS = False

    def getHost(self) -> IPv4Address | IPv6Address:
        """Return the local address."""
        return internet_address(self.uv.get_extra_info("sockname"))

    def getPeer(self) -> IPv4Address | IPv6Address:
        """Return the peer's address, even after the connection is lost."""
        return internet_address(self.uv.get_extra_info("peername"))

    def getTcpNoDelay(self) -> bool:
        """Return whether TCP_NODELAY is set. uvloop sets it on every connection."""
        return bool(self.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY))

    def setTcpNoDelay(self, enabled: bool) -> None:
        """Set TCP_NODELAY, which disables Nagle's algorithm (RFC 896)."""
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, enabled)

    def getTcpKeepAlive(self) -> bool:
        """Return whether SO_KEEPALIVE is set."""
        return bool(self.socket.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))

    def setTcpKeepAlive(self, enabled: bool) -> None:
        """Set SO_KEEPALIVE, which makes the kernel probe an idle connection."""
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, enabled)

    def startTLS(self, contextFactory: ContextFactory, normal: bool = True) -> None:
        """Start TLS on this connection. See ``ITLSTransport``."""
        start_tls(self, contextFactory, self.is_client == bool(normal))


class TcpServer(TcpStream):
    """A connection that a port accepted, or that was passed to ``adoptStreamConnection``."""

    __slots__ = ()

    @property
    def server(self) -> Any:
        """The port that accepted the connection, or None if it came from ``adoptStreamConnection``."""
        return self.owner

    @property
    def logstr(self) -> str:
        """The log prefix, which consists of the protocol's name, ``sessionno`` and the peer's host."""
        return f"{log_prefix_of(self.protocol)},{self.sessionno},{self.getPeer().host}"

    def __repr__(self) -> str:
        name = self.protocol.__class__.__name__
        return f"<{name} #{self.sessionno} on {self.getHost().port}>"


class ClientSide(Stream):
    """A mixin for outgoing connections that notifies the connector when they close."""

    __slots__ = ()

    is_client = True

    @property
    def connector(self) -> Any:
        """The connector that made the connection, or None after the connection is lost."""
        return self.owner

    @property
    def logstr(self) -> str:
        """The log prefix, which consists of the protocol's name and the word "client"."""
        return f"{log_prefix_of(self.protocol)},client"

    def connectionLost(self, reason: Failure) -> None:
        """Close the connection, notifying the protocol first and then the connector."""
        connector = self.owner
        self.owner = None  # break the reference cycle with the connector
        super().connectionLost(reason)
        if connector is not None:
            connector.connectionLost(self._reason or reason)


class TcpClient(ClientSide, TcpStream):
    """A connection made by ``connectTCP``.

    ``addr`` is the requested host (possibly a name) and port, and ``realAddress`` is the resolved address.
    """

    __slots__ = ("addr", "realAddress")

    addr: tuple[Any, ...]
    realAddress: tuple[Any, ...]

    def getPeer(self) -> IPv4Address | IPv6Address:
        """Return the resolved address, even if the peer has already disconnected."""
        return internet_address(self.realAddress)

    def __repr__(self) -> str:
        return f"<{self.__class__} to {self.addr} at {id(self):x}>"
