"""Lets the reverse proxy use a server behind a linked Majula node as a backend."""

from __future__ import annotations

from typing import Any, cast

from twisted.internet.defer import Deferred, fail
from twisted.internet.error import ConnectError
from twisted.internet.interfaces import IOpenSSLClientConnectionCreator, IProtocol, IReactorTime
from twisted.internet.protocol import Factory, Protocol
from twisted.protocols.tls import TLSMemoryBIOFactory

from relay import errors
from relay.compat.majula.protocol.streams import Streams, Stub
from relay.compat.majula.tunnels import CONNECT_TO
from relay.http.message import HttpPeer
from relay.nat.tunnels.http_ingress import StreamTransport


class LinkedNodeConnector:
    """A proxy ``Connector`` that asks the Majula node ``node`` to connect to ``address``.

    If ``tls`` is given, the connection is encrypted all the way from relay to that address.
    """

    def __init__(
        self,
        streams: Streams,
        reactor: IReactorTime,
        node: str,
        address: str,
        tls: IOpenSSLClientConnectionCreator | None = None,
    ) -> None:
        self._streams = streams
        self._reactor = reactor
        self._node = node
        self._address = address
        self._tls = tls

    def open(self, protocol: IProtocol, client: HttpPeer) -> Deferred[Any]:
        """Connect ``protocol`` once the node has reached the server."""
        wire_protocol = protocol
        if self._tls is not None:
            factory = Factory.forProtocol(lambda: cast(Protocol, protocol))
            wire_protocol = TLSMemoryBIOFactory(self._tls, True, factory, self._reactor).buildProtocol(None)
        try:
            return _ConnectingTransport(
                self._streams, self._node, self._address, wire_protocol, self._reactor
            ).connected
        except errors.Full as error:
            return fail(ConnectError(string=str(error)))


class _ConnectingTransport(StreamTransport):
    """A transport that is not given to its protocol until the stream is open.

    If the stream cannot be opened, the proxy sees a failed connection attempt, which it can retry.
    """

    def __init__(self, streams: Streams, node: str, address: str, protocol: IProtocol, reactor: IReactorTime) -> None:
        self.connected: Deferred[IProtocol] = Deferred(lambda _: self.abortConnection())

        def opened(stub: Stub) -> None:
            protocol.makeConnection(self)  # type: ignore[arg-type]  # it has the methods that ``Connector`` requires
            self.connected.callback(protocol)
            stub.resume()

        def connect(transport: StreamTransport) -> Stub:
            stub = streams.connect(node, CONNECT_TO, {"tcp_target": address}, transport, opened)
            stub.pause()
            return stub

        super().__init__(connect, protocol, lambda function: reactor.callLater(0, function))

    def closed(self, why: str) -> None:
        if self.connected.called:
            super().closed(why)
        else:
            self._protocol = None
            self.connected.errback(ConnectError(string=why))
