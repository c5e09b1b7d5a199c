"""The HTTP agents for all of the node's requests. They connect through the dialer."""

from __future__ import annotations

from typing import Final

from twisted.internet.defer import CancelledError, Deferred, fail
from twisted.internet.interfaces import IStreamClientEndpoint
from twisted.python.failure import Failure
from twisted.web.client import URI, Agent, HTTPConnectionPool, RequestTransmissionFailed, ResponseNeverReceived
from twisted.web.http_headers import Headers
from twisted.web.iweb import IAgent, IAgentEndpointFactory, IBodyProducer, IResponse
from zope.interface import implementer

from relay.config._server_address import ServerAddress, TlsParameters, parse_http_url
from relay.util.client_tls import TlsContext
from relay.util.dialer import dialer_for
from relay.util.reactor_interface import IReactor

OLD_SERVERS_MAX: Final = 1024
"""The number of HTTP/1.0 servers that an agent remembers."""


@implementer(IAgentEndpointFactory)
class _Dialers:
    def __init__(self, reactor: IReactor, tls: TlsContext) -> None:
        self._reactor = reactor
        self._tls = tls

    def endpointForURI(self, uri: URI) -> IStreamClientEndpoint:  # noqa: N802 - Twisted's name
        address = ServerAddress(uri.host.decode("ascii"), uri.port)
        return dialer_for(self._reactor, address, self._tls if uri.scheme == b"https" else None)


@implementer(IAgent)
class HttpAgent:
    """An HTTP agent that sends the credentials in a URL as Basic authentication, unless the request has its own.

    Args:
        tls: The context for ``https`` URLs. By default, the system's CA certificates are trusted.
        pool: Keeps connections for reuse. Without it, every request has a connection of its own.
    """

    def __init__(
        self, reactor: IReactor, tls: TlsContext | None = None, pool: HTTPConnectionPool | None = None
    ) -> None:
        dialers = _Dialers(reactor, tls or TlsContext(TlsParameters()))
        self._pooled = Agent.usingEndpointFactory(reactor, dialers, pool)
        self._unpooled = Agent.usingEndpointFactory(reactor, dialers)
        self._old_servers: set[tuple[str, int | None]] = set()
        """The servers that speak HTTP/1.0. They close each connection, but Twisted would try to reuse it."""

    def request(
        self,
        method: bytes,
        uri: bytes,
        headers: Headers | None = None,
        bodyProducer: IBodyProducer | None = None,  # noqa: N803 - Twisted's name
    ) -> Deferred[IResponse]:
        """Send a request as ``IAgent.request`` does."""
        try:
            url = parse_http_url(uri.decode())
        except ValueError as error:
            return fail(error)

        headers = Headers() if headers is None else headers
        if url.basic_authorization and not headers.hasHeader(b"authorization"):
            headers = headers.copy()
            headers.addRawHeader(b"authorization", url.basic_authorization)

        server = (url.host, url.port)
        agent = self._unpooled if server in self._old_servers else self._pooled
        response: Deferred[IResponse] = agent.request(method, url.without_credentials.encode(), headers, bodyProducer)
        return response.addCallback(self._note_version, server)

    def _note_version(self, response: IResponse, server: tuple[str, int | None]) -> IResponse:
        if response.version >= (b"HTTP", 1, 1):
            self._old_servers.discard(server)
        elif len(self._old_servers) < OLD_SERVERS_MAX:
            self._old_servers.add(server)
        return response


@implementer(IAgent)
class PersistentAgent:
    """An HTTP agent with keep-alive that retries once, on a new connection, if a request gets no response.

    A server may close an idle connection just as a request is sent. Twisted retries in that case, but not for POST.
    Use this agent for requests that are safe to repeat: an auth webhook gives the same answer again, and events have
    IDs by which a receiver can detect duplicates.
    """

    def __init__(self, reactor: IReactor) -> None:
        tls = TlsContext(TlsParameters())
        self.pool = HTTPConnectionPool(reactor)
        self._pooled = HttpAgent(reactor, tls, self.pool)
        self._unpooled = HttpAgent(reactor, tls)

    def close(self) -> Deferred[None]:
        """Close the idle connections, and keep none for later requests."""
        self.pool.persistent = False
        closed: Deferred[None] = self.pool.closeCachedConnections()
        return closed

    def request(
        self,
        method: bytes,
        uri: bytes,
        headers: Headers | None = None,
        bodyProducer: IBodyProducer | None = None,  # noqa: N803 - Twisted's name
    ) -> Deferred[IResponse]:
        """Send a request as ``IAgent.request`` does. ``bodyProducer`` must support being started twice."""

        def retry(failure: Failure) -> Deferred[IResponse]:
            failure.trap(RequestTransmissionFailed, ResponseNeverReceived)
            reasons: list[Failure] = failure.value.reasons  # type: ignore[union-attr]  # both have them
            if any(reason.check(CancelledError) for reason in reasons):
                failure.raiseException()
            return self._unpooled.request(method, uri, headers, bodyProducer)

        return self._pooled.request(method, uri, headers, bodyProducer).addErrback(retry)
