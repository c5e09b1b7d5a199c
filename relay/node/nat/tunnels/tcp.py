"""The public TCP port of a tunnel. Each connection is joined to a tunnel stream, with support for half-close."""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Any, Final

from twisted.internet import protocol
from twisted.internet.error import CannotListenError
from twisted.internet.interfaces import IAddress, IHalfCloseableProtocol, IListeningPort, IPushProducer
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.config.tunnels import Tunnels
from relay.errors import RelayError, RemoteProtocolError
from relay.nat.tunnels.endpoints import HalfCloseableStream, Ingress, TunnelEndpoint
from relay.protocols import proxy_protocol
from relay.protocols.listener_context import host_of
from relay.util.addresses import AddressCounter
from relay.util.fork_descriptors import mark_port
from relay.util.reactor_interface import IReactor
from relay.util.timer_wheel import TimerEntry, TimerWheel

BACKLOG: Final = 4096
HEADER_S: Final = 10.0
"""The timeout for receiving a PROXY header."""
CLOSE_S: Final = 30.0
"""How long an external client may take to read the remaining data after its tunnel stream has closed."""


class TcpIngress(Ingress, protocol.ServerFactory):
    """Listens on a tunnel's TCP port.

    Args:
        connections: The open connections of all TCP ingresses.
    """

    noisy = False

    def __init__(
        self,
        endpoint: TunnelEndpoint,
        port: int,
        reactor: IReactor,
        wheel: TimerWheel,
        config: Callable[[], Tunnels],
        connections: set[IngressConnection],
    ) -> None:
        self.connections = connections
        self.endpoint = endpoint
        self.port = port
        self.url = f"tcp://{config().host}:{port}"
        self.wheel = wheel
        self.config = config
        self.addresses = AddressCounter()
        self._reactor = reactor
        self._listening_port: IListeningPort | None = None

    def listen(self) -> None:
        """Open the port, unless it is open already. Raises ``OSError``."""
        if self._listening_port is not None:
            return
        try:
            self._listening_port = self._reactor.listenTCP(self.port, self, BACKLOG, self.config().interface)
        except CannotListenError as error:
            # The original would get its own wrapper as its context, which is a reference cycle.
            raise OSError(*error.socketError.args) from None
        mark_port(self._listening_port)
        # Connections inherit keepalive, so a client that vanishes does not hold its stream forever.
        listening_socket = self._listening_port.socket  # type: ignore[attr-defined]  # every TCP port has one
        listening_socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    def close(self) -> None:
        """Stop listening."""
        if self._listening_port is not None:
            self._listening_port.stopListening()
            self._listening_port = None

    def buildProtocol(self, addr: IAddress | None) -> IngressConnection:
        return IngressConnection(self, host_of(addr), getattr(addr, "port", 0))


@implementer(IHalfCloseableProtocol, IPushProducer)
class IngressConnection(TimerEntry, protocol.Protocol):
    """An external client's connection. It also receives the data and events of its tunnel stream."""

    transport: Any

    def __init__(self, ingress: TcpIngress, host: str, port: int) -> None:
        TimerEntry.__init__(self)
        self._ingress = ingress
        self._source = host, port
        self._stream: HalfCloseableStream | None = None
        self._header: bytes | None = None
        """The partial PROXY header, or None if no header is expected."""
        self._counted = self._is_half_closing = self._eof = self._write_closed = False

    def expire(self) -> None:
        """Abort the connection, because the PROXY header or the final flush has timed out."""
        self.transport.abortConnection()

    # --- Sink -------------------------------------------------------------------------------------------------------

    def data(self, data: bytes) -> None:
        """Write data from the tunnelled service to the client."""
        self.transport.write(data)

    def ended(self) -> None:
        """Half-close the connection, because the tunnelled service has finished writing."""
        if not self._eof:
            self._is_half_closing = True
            # Twisted would postpone the half-close while it has a paused producer.
            self.transport.unregisterProducer()
            self.transport.loseWriteConnection()

    def closed(self, reason: str) -> None:
        """Close the connection after flushing it, or abort it if the stream failed."""
        self._stream = None
        if reason:
            self.transport.abortConnection()
            return
        self._ingress.wheel.add(self, CLOSE_S)
        if self._write_closed or not self._is_half_closing:
            self.transport.unregisterProducer()
            self.transport.loseConnection()

    def writable(self, is_writable: bool) -> None:
        """Resume or pause reading as the stream drains or fills."""
        if self._eof:
            return
        if is_writable:
            self.transport.resumeProducing()
        else:
            self.transport.pauseProducing()

    def _open_stream(self, host: str, port: int) -> None:
        ingress = self._ingress
        transport = self.transport
        if ingress.addresses.count_for(host) >= ingress.config().streams_per_address_max:
            ingress.endpoint.refused += 1
            transport.abortConnection()
            return
        try:
            tunnel = ingress.endpoint.choose_tunnel(host)
            self._stream = tunnel.open(self, host, port, host_of(transport.getHost()), ingress.port)
        except RelayError:  # already counted, and TCP has no way to report the reason
            transport.abortConnection()
            return

        self._source = (host, port)
        self._counted = True
        ingress.addresses.add_connection(host)
        transport.registerProducer(self, True)
        if not getattr(transport, "nodelay", False):
            transport.setTcpNoDelay(True)

    def _read_header(self, data: bytes) -> None:
        try:
            info = proxy_protocol.parse(data)
        except RemoteProtocolError:
            self._header = None
            self._ingress.endpoint.refused += 1
            self.transport.abortConnection()
            return
        if info is None:
            self._header = data
            return

        self._header = None
        self.cancel()
        if info.host:
            self._open_stream(info.host, info.port)
        else:
            self._open_stream(*self._source)
        self.dataReceived(data[info.size :])

    # --- IProtocol, IHalfCloseableProtocol --------------------------------------------------------------------------

    def connectionMade(self) -> None:
        self._ingress.connections.add(self)
        if self._ingress.config().proxy_protocol:
            self._header = b""
            self._ingress.wheel.add(self, HEADER_S)
        else:
            self._open_stream(*self._source)

    def dataReceived(self, data: bytes) -> None:
        if self._stream is not None:
            self._stream.write(data)
        elif self._header is not None:
            self._read_header(self._header + data)

    def readConnectionLost(self) -> None:
        self._eof = True
        if self._stream is not None:
            self._stream.end()
        elif self._header is not None:
            self.transport.abortConnection()

    def writeConnectionLost(self) -> None:
        self._write_closed = True
        if self._stream is None:
            self.transport.loseConnection()

    def connectionLost(self, reason: Failure = protocol.connectionDone) -> None:
        self.cancel()
        self._ingress.connections.discard(self)
        if self._counted:
            self._ingress.addresses.remove_connection(self._source[0])
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.reset("the external client disconnected")

    # --- IPushProducer ----------------------------------------------------------------------------------------------

    def pauseProducing(self) -> None:
        if self._stream is not None:
            self._stream.pause()

    def resumeProducing(self) -> None:
        if self._stream is not None:
            self._stream.resume()

    def stopProducing(self) -> None:
        """Do nothing, because ``connectionLost`` follows."""
