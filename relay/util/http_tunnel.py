"""Connects to a server through a forward proxy, with the HTTP method CONNECT (RFC 9110, section 9.3.6)."""

from __future__ import annotations

from typing import Final, NoReturn, cast

from twisted.internet.defer import Deferred
from twisted.internet.endpoints import connectProtocol
from twisted.internet.error import ConnectError, DNSLookupError
from twisted.internet.interfaces import IProtocol, IProtocolFactory, IReactorTime, IStreamClientEndpoint, ITCPTransport
from twisted.internet.protocol import Protocol, connectionDone
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.wire.http_connect import EGRESS_PROXY, ProxyTerms, encode_request, parse_response

ANSWER_TIMEOUT_S: Final = 30


class ProxyError(ConnectError):
    """The proxy cannot be reached, or has not passed a connection or a request on."""

    def __init__(self, message: str) -> None:
        super().__init__(string=message)  # type: ignore[no-untyped-call]  # Twisted's

    def __str__(self) -> str:
        return str(self.args[0])


@implementer(IStreamClientEndpoint)
class ProxyEndpoint:
    """Names the proxy in the errors of its endpoint, which would otherwise seem to be about the server."""

    def __init__(self, endpoint: IStreamClientEndpoint, terms: ProxyTerms = EGRESS_PROXY) -> None:
        self._endpoint = endpoint
        self._terms = terms

    def connect(self, protocolFactory: IProtocolFactory) -> Deferred[IProtocol]:  # noqa: N803 - Twisted's name
        """Connect to the proxy itself."""
        return self._endpoint.connect(protocolFactory).addErrback(self._name_proxy)

    def _name_proxy(self, failure: Failure) -> NoReturn:
        failure.trap(ConnectError, DNSLookupError)
        raise ProxyError(f"{self._terms.name} cannot be reached: {failure.getErrorMessage()}")


@implementer(IStreamClientEndpoint)
class TunnelEndpoint:
    """An endpoint whose connections lead through ``proxy``. Connecting fails with ``ProxyError`` if it refuses.

    Args:
        authority: The server's ``HOST:PORT``. The proxy looks the host up.
        authorization: The value of the header ``Proxy-Authorization``, or "" for none.
    """

    def __init__(
        self,
        clock: IReactorTime,
        proxy: IStreamClientEndpoint,
        authority: str,
        authorization: str,
        terms: ProxyTerms = EGRESS_PROXY,
    ) -> None:
        self._clock = clock
        self._proxy = proxy
        self._request = encode_request(authority, authorization)
        self._terms = terms

    def connect(self, protocolFactory: IProtocolFactory) -> Deferred[IProtocol]:  # noqa: N803 - Twisted's name
        """Return a Deferred that fires with the factory's protocol once the proxy has reached the server."""
        tunnel = _Tunnel(self._clock, self._request, protocolFactory, self._terms)
        connecting: Deferred[_Tunnel] = connectProtocol(self._proxy, tunnel)
        return connecting.addCallback(lambda _: tunnel.opened)


class _Tunnel(Protocol):
    """Sends the request and reads the response. It then passes the connection's events on to the tunneled protocol."""

    def __init__(self, clock: IReactorTime, request: bytes, factory: IProtocolFactory, terms: ProxyTerms) -> None:
        self._terms = terms
        self._clock = clock
        self._request = request
        self._tunneled_factory = factory
        self._tunneled: IProtocol | None = None
        self._received = b""
        self.opened: Deferred[IProtocol] = Deferred(lambda _: self._abort())

    def connectionMade(self) -> None:
        assert self.transport is not None
        self._timeout = self._clock.callLater(
            ANSWER_TIMEOUT_S, self._fail, ProxyError(f"{self._terms.name} does not answer within {ANSWER_TIMEOUT_S} s")
        )
        self.transport.write(self._request)

    def dataReceived(self, data: bytes) -> None:
        if self._tunneled is not None:
            self._tunneled.dataReceived(data)
        elif not self.opened.called:
            self._read_response(data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        tunneled, self._tunneled = self._tunneled, None
        if tunneled is not None:
            tunneled.connectionLost(reason)
        elif not self.opened.called:
            self._cancel_timeout()
            self.opened.errback(ProxyError(f"{self._terms.name} has not answered: {reason.getErrorMessage()}"))

    def _read_response(self, data: bytes) -> None:
        self._received += data
        try:
            rest = parse_response(self._received, self._terms)
        except ConnectionError as error:
            self._fail(ProxyError(str(error)))
            return
        if rest is not None:
            self._open(rest)

    def _open(self, first_data: bytes) -> None:
        assert self.transport is not None
        self._cancel_timeout()
        self._received = b""
        tunneled = self._tunneled = self._tunneled_factory.buildProtocol(self.transport.getPeer())
        assert tunneled is not None
        tunneled.makeConnection(self.transport)
        self.opened.callback(tunneled)
        if first_data:
            tunneled.dataReceived(first_data)

    def _fail(self, error: ProxyError) -> None:
        self.opened.errback(error)
        self._abort()

    def _abort(self) -> None:
        self._cancel_timeout()
        cast(ITCPTransport, self.transport).abortConnection()

    def _cancel_timeout(self) -> None:
        if self._timeout.active():
            self._timeout.cancel()
