"""Connects to a server through a forward proxy, with the HTTP method CONNECT (RFC 9110, section 9.3.6)."""

from __future__ import annotations

import re
from typing import Final, cast

from twisted.internet.defer import Deferred
from twisted.internet.endpoints import connectProtocol
from twisted.internet.error import ConnectError
from twisted.internet.interfaces import IProtocol, IProtocolFactory, IReactorTime, IStreamClientEndpoint, ITCPTransport
from twisted.internet.protocol import Protocol, connectionDone
from twisted.python.failure import Failure
from zope.interface import implementer

ANSWER_TIMEOUT_S: Final = 30
HEAD_BYTES_MAX: Final = 16_384
LOGIN_REQUIRED: Final = 407
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.\d (\d{3})\b")


class ProxyError(ConnectError):
    """The egress proxy cannot be reached, or has not passed a connection or a request on."""

    def __init__(self, problem: str) -> None:
        super().__init__(string=f"the egress proxy {problem}")  # type: ignore[no-untyped-call]  # Twisted's

    def __str__(self) -> str:
        return str(self.args[0])


def refusal(status: int) -> ProxyError:
    """Return the error for a proxy's response with ``status``."""
    if status in (401, LOGIN_REQUIRED):  # Tinyproxy answers a wrong password with 401.
        return ProxyError(f"refuses the login (status {status}); check the credentials in egress_proxy.url")
    return ProxyError(f"answers with status {status}; allow the host there, or add it to egress_proxy.direct")


@implementer(IStreamClientEndpoint)
class TunnelEndpoint:
    """An endpoint whose connections lead through ``proxy``. Connecting fails with ``ProxyError`` if it refuses.

    Args:
        authority: The server's ``HOST:PORT``. The proxy looks the host up.
        authorization: The value of the header ``Proxy-Authorization``, or "" for none.
    """

    def __init__(self, clock: IReactorTime, proxy: IStreamClientEndpoint, authority: str, authorization: str) -> None:
        self._clock = clock
        self._proxy = proxy
        lines = [f"CONNECT {authority} HTTP/1.1", f"Host: {authority}"]
        if authorization:
            lines.append(f"Proxy-Authorization: {authorization}")
        self._request = "\r\n".join([*lines, "", ""]).encode("ascii")

    def connect(self, protocolFactory: IProtocolFactory) -> Deferred[IProtocol]:  # noqa: N803 - Twisted's name
        """Return a Deferred that fires with the factory's protocol once the proxy has reached the server."""
        tunnel = _Tunnel(self._clock, self._request, protocolFactory)
        connecting: Deferred[_Tunnel] = connectProtocol(self._proxy, tunnel)
        return connecting.addCallback(lambda _: tunnel.opened)


class _Tunnel(Protocol):
    """Sends the request and reads the response. It then passes the connection's events on to the tunneled protocol."""

    def __init__(self, clock: IReactorTime, request: bytes, factory: IProtocolFactory) -> None:
        self._clock = clock
        self._request = request
        self._tunneled_factory = factory
        self._tunneled: IProtocol | None = None
        self._received = b""
        self.opened: Deferred[IProtocol] = Deferred(lambda _: self._abort())

    def connectionMade(self) -> None:
        assert self.transport is not None
        self._timeout = self._clock.callLater(
            ANSWER_TIMEOUT_S, self._fail, ProxyError(f"does not answer within {ANSWER_TIMEOUT_S} s")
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
            self.opened.errback(ProxyError(f"has not answered: {reason.getErrorMessage()}"))

    def _read_response(self, data: bytes) -> None:
        self._received += data
        head, end_of_head, rest = self._received.partition(b"\r\n\r\n")
        if not end_of_head and len(head) <= HEAD_BYTES_MAX:
            return

        status_line = _STATUS_LINE.match(head)
        if status_line is None or len(head) > HEAD_BYTES_MAX:
            self._fail(ProxyError("does not answer as an HTTP proxy does; check egress_proxy.url"))
        elif not status_line[1].startswith(b"2"):
            self._fail(refusal(int(status_line[1])))
        else:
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
