"""The HTTP agents for all of the node's requests. They connect through the dialer."""

from __future__ import annotations

from http import HTTPStatus
from typing import Final, cast

from twisted.internet.defer import CancelledError, Deferred, fail
from twisted.internet.endpoints import wrapClientTLS
from twisted.internet.interfaces import IPushProducer, IStreamClientEndpoint
from twisted.internet.protocol import Protocol
from twisted.python.failure import Failure
from twisted.web.client import (
    URI,
    Agent,
    HTTPConnectionPool,
    ProxyAgent,
    RequestTransmissionFailed,
    ResponseNeverReceived,
)
from twisted.web.http_headers import Headers
from twisted.web.iweb import IAgent, IAgentEndpointFactory, IBodyProducer, IResponse
from zope.interface import implementer

from relay.config._server_address import ServerAddress, TlsParameters
from relay.config.addresses import format_host_port
from relay.config.egress_proxy import EgressProxy
from relay.util.client_tls import TlsContext
from relay.util.dialer import dialer_for
from relay.util.egress_hosts import is_proxied
from relay.util.http_tunnel import ProxyEndpoint, ProxyError, TunnelEndpoint
from relay.util.reactor_interface import IReactor
from relay.wire.http_connect import EGRESS_PROXY, LOGIN_REQUIRED
from relay.wire.server_urls import parse_http_url

DEFAULT_PORTS: Final = {"http": 80, "https": 443}
OLD_SERVERS_MAX: Final = 1024
"""The number of HTTP/1.0 servers that an agent remembers."""


@implementer(IAgentEndpointFactory)
class HttpDialers:
    """Chooses the way to each HTTP server: directly, or through the egress proxy.

    Attributes:
        proxy_endpoint: The endpoint of the proxy itself, if there is one.
        proxy_authorization: The value of the header with the proxy's credentials, or "".
    """

    def __init__(self, reactor: IReactor, tls: TlsContext, proxy: EgressProxy | None) -> None:
        self._reactor = reactor
        self._tls = tls
        self._proxy = proxy
        self.proxy_endpoint: IStreamClientEndpoint | None = None
        self.proxy_authorization = ""
        if proxy is not None:
            url = parse_http_url(str(proxy.url))
            proxy_tls = TlsParameters() if url.scheme == "https" else None
            address = ServerAddress(url.host, url.port or DEFAULT_PORTS[url.scheme], proxy_tls)
            self.proxy_endpoint = ProxyEndpoint(dialer_for(reactor, address))
            self.proxy_authorization = url.basic_authorization

    def endpoint_for(self, scheme: str, host: str, port: int) -> IStreamClientEndpoint:
        """Return the endpoint to which to send a request. For a proxied ``http`` URL, that is the proxy itself."""
        if self.proxy_endpoint is None or not is_proxied(self._proxy, host):
            return dialer_for(self._reactor, ServerAddress(host, port), self._tls if scheme == "https" else None)
        if scheme == "http":
            return self.proxy_endpoint  # Proxies usually allow CONNECT only to port 443.

        authority = format_host_port(host, port)
        tunnel = TunnelEndpoint(self._reactor, self.proxy_endpoint, authority, self.proxy_authorization)
        return wrapClientTLS(self._tls.creator_for(host), tunnel, self._reactor)

    def endpointForURI(self, uri: URI) -> IStreamClientEndpoint:  # noqa: N802 - Twisted's name
        """Return the endpoint for a URL, as ``IAgentEndpointFactory`` requires."""
        return self.endpoint_for(uri.scheme.decode("ascii"), uri.host.decode("ascii"), uri.port)


class _BodyRefuser(Protocol):
    """Closes the connection instead of reading a response's body."""

    def connectionMade(self) -> None:
        cast(IPushProducer, self.transport).stopProducing()


def _is_refusal_by_proxy(response: IResponse) -> bool:
    """Return whether ``response`` is a client error that the proxy has made itself, instead of forwarding it.

    Squid marks its error pages. A response that Tinyproxy forwards keeps the ``Server`` header of the server, and
    normally gains a ``Via`` header.
    """
    if response.code == LOGIN_REQUIRED:
        return True
    headers = response.headers
    server = headers.getRawHeaders(b"server", [b""])[0]
    is_from_tinyproxy = server.startswith(b"tinyproxy") and not headers.hasHeader(b"via")
    is_client_error = HTTPStatus.BAD_REQUEST <= response.code < HTTPStatus.INTERNAL_SERVER_ERROR
    return is_client_error and (is_from_tinyproxy or headers.hasHeader(b"x-squid-error"))


def _raise_if_refused(response: IResponse) -> IResponse:
    """Keep the proxy's refusal from being taken for the server's answer, such as a webhook's rejection of a login."""
    if _is_refusal_by_proxy(response):
        response.deliverBody(_BodyRefuser())
        raise ProxyError(EGRESS_PROXY.describe_refusal(response.code))
    return response


@implementer(IAgent)
class HttpAgent:
    """An HTTP agent that sends the credentials in a URL as Basic authentication, unless the request has its own.

    Args:
        tls: The context for ``https`` URLs. By default, the system's CA certificates are trusted.
        pool: Keeps connections for reuse. Without it, every request has a connection of its own.
        proxy: The egress proxy. Pass it only for URLs that the configuration names: a host that a client or a registry
            chooses must not be able to reach the proxy's network.
    """

    def __init__(
        self,
        reactor: IReactor,
        tls: TlsContext | None = None,
        pool: HTTPConnectionPool | None = None,
        proxy: EgressProxy | None = None,
    ) -> None:
        self._reactor = reactor
        self._pool = pool
        self._proxy = proxy
        self._dialers = HttpDialers(reactor, tls or TlsContext(TlsParameters()), proxy)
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
        pool = None if server in self._old_servers else self._pool
        uri = url.without_credentials.encode()
        response: Deferred[IResponse]
        # The proxy's credentials go only into a request that the proxy reads, and never into a tunnel.
        if url.scheme == "http" and is_proxied(self._proxy, url.host):
            if self._dialers.proxy_authorization:
                headers = headers.copy()
                headers.setRawHeaders(b"proxy-authorization", [self._dialers.proxy_authorization])
            agent = ProxyAgent(self._dialers.proxy_endpoint, self._reactor, pool)
            response = agent.request(method, uri, headers, bodyProducer).addCallback(_raise_if_refused)
        else:
            agent = Agent.usingEndpointFactory(self._reactor, self._dialers, pool)
            response = agent.request(method, uri, headers, bodyProducer)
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

    def __init__(self, reactor: IReactor, proxy: EgressProxy | None = None) -> None:
        tls = TlsContext(TlsParameters())
        self.pool = HTTPConnectionPool(reactor)
        self._pooled = HttpAgent(reactor, tls, self.pool, proxy)
        self._unpooled = HttpAgent(reactor, tls, proxy=proxy)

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
