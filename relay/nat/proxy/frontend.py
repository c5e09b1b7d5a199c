"""The reverse proxy's HTTP listener, which matches each request to a route or rejects it."""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus
from typing import Final

import msgspec
from twisted.internet.interfaces import IHalfCloseableProtocol
from zope.interface import implementer

from relay.http.client_address import ClientAddressResolver
from relay.http.connection import HttpConnection, HttpFactory, RequestProcessor
from relay.http.exchange import HttpExchange
from relay.http.message import HttpError, HttpPeer, ParsedHead, Response
from relay.http.request import HeadCache, Request
from relay.http.site import Route
from relay.nat.proxy import headers
from relay.nat.proxy.acme import CHALLENGE_PATH, serve_challenge
from relay.nat.proxy.proxy import Proxy
from relay.nat.proxy.request import RequestForwarder
from relay.nat.proxy.rewriting import HostRewriter, SiteRewriter
from relay.nat.proxy.routes import RouteEntry, RouteIndex, host_of, match_path

NO_ROUTE: Final = HTTPStatus.NOT_FOUND, "there is no route for this host and path"
NO_ROUTE_YET: Final = HTTPStatus.SERVICE_UNAVAILABLE, "the node has just started; try again when its tunnels are open"
NO_ROUTE_ANY_MORE: Final = HTTPStatus.SERVICE_UNAVAILABLE, "the node is draining and has closed its tunnels; try again"
NOT_ADMITTED: Final = HTTPStatus.FORBIDDEN, "this address may not use this route"
NO_PATH: Final = HTTPStatus.METHOD_NOT_ALLOWED, "this proxy takes requests for paths only"
HALF_CLOSED_S: Final = 10.0
"""How long to keep a half-closed client connection open while waiting for the response to begin."""


@implementer(IHalfCloseableProtocol)
class ProxyConnection(HttpConnection):
    """A client's connection to the proxy.

    A client may half-close (shut down only its sending side) after a request, and still get the response.

    Until something is written to the connection, a half-close cannot be distinguished from a disconnect. The proxy
    therefore waits at most ``HALF_CLOSED_S`` for the response to begin. If the client closes its side after the
    response has begun, the request is abandoned immediately.
    """

    __slots__ = ("_half_closed",)

    def __init__(self, factory: HttpFactory, client: HttpPeer, lost: Callable[[], None]) -> None:
        super().__init__(factory, client, lost)
        self._half_closed = False

    def finished(self, keep_alive: bool) -> None:
        """Finish the current request, and close the connection if it cannot be used for another request."""
        super().finished(keep_alive and not self._half_closed)

    def readConnectionLost(self) -> None:
        """Handle the client closing its sending side of the connection."""
        exchange = self.exchange
        if isinstance(exchange, RequestForwarder) and exchange.awaits_response:
            self._half_closed = True
            self.factory.wheel.call_later(HALF_CLOSED_S, lambda: self._abandon(exchange))
        elif exchange is None:
            self._transport.loseConnection()
        else:
            self.abort()

    def writeConnectionLost(self) -> None:
        """Do nothing: the connection closes when the client stops sending."""

    def _abandon(self, exchange: RequestForwarder) -> None:
        if self.exchange is exchange and exchange.awaits_response:
            self.abort()


class RouteMatch(HeadCache):
    """Caches the routing result for the requests on one connection.

    It is valid for as long as the request headers and the route index stay the same.
    """

    __slots__ = ("address", "entries", "request_headers", "routes")

    def __init__(
        self,
        head: ParsedHead,
        options: object,
        routes: RouteIndex,
        address: str,
        request_headers: headers.RequestHeaders,
    ) -> None:
        super().__init__(head.headers, options)
        self.routes = routes
        self.address = address
        self.request_headers = request_headers
        self.entries: list[RouteEntry] = routes.entries_for_host(host_of(request_headers.host))


class ProxyFrontend(HttpFactory):
    """The protocol factory for one reverse proxy listener.

    Args:
        address_resolver: Returns the listener's current client address resolver.
        admits: Returns whether a client address reported by a trusted proxy may connect.
    """

    def __init__(
        self,
        proxy: Proxy,
        address_resolver: Callable[[], ClientAddressResolver],
        admits: Callable[[str], bool],
        refused: Callable[[], None],
    ) -> None:
        super().__init__(self, proxy.clock, proxy.wheel, refused=refused)
        self._proxy = proxy
        self._address_resolver = address_resolver
        self._admits = admits
        self._local_route: Route | None = None

    def connection(self, client: HttpPeer, lost: Callable[[], None]) -> HttpConnection:
        """Create the protocol for a connection. ``lost`` is called when it closes."""
        return ProxyConnection(self, client, lost)

    def exchange(self, connection: HttpConnection, head: ParsedHead) -> RequestProcessor:
        """Route the request ``head`` and return the object that will handle it."""
        proxy = self._proxy
        match = connection.head_cache
        try:
            if not (
                isinstance(match, RouteMatch)
                and match.routes is proxy.routes
                and match.options is self.options
                and match.headers == head.headers
            ):
                match = connection.head_cache = self._match_route(connection, head)

            if head.path[:1] != "/":
                raise HttpError(*NO_PATH)
            acme = proxy.options.acme
            if acme is not None and head.path.startswith(CHALLENGE_PATH):
                return self._respond_locally(connection, head, serve_challenge(acme, head.path, proxy.own_files))
            entry = match_path(match.entries, head.path)
            if entry is None:
                host = host_of(match.request_headers.host)
                if proxy.has_withdrawn_route(host):
                    # Only a new connection can reach the node on which the tunnel reopens.
                    head = msgspec.structs.replace(head, keep_alive=False)
                    raise HttpError(*NO_ROUTE_ANY_MORE, [(b"Retry-After", b"1")])
                if proxy.expects_route(host):
                    raise HttpError(*NO_ROUTE_YET, [(b"Retry-After", b"1")])
                raise HttpError(*NO_ROUTE)
            if entry.networks is not None and not entry.networks.admits(match.address):
                raise HttpError(*NOT_ADMITTED)
        except HttpError as refused:
            proxy.refused += 1
            return self._respond_locally(connection, head, refused)

        if entry.route.https_only and not match.request_headers.secure:
            location = f"https://{host_of(match.request_headers.host)}{proxy.https_port()}{head.target}"
            return self._redirect(connection, head, location)

        request_headers = match.request_headers
        target = head.target
        if entry.route.strip_prefix:
            # Only pages have relative links, and the clients of other requests may not follow a redirect.
            if entry.needs_final_slash(head.path) and head.method in ("GET", "HEAD") and not request_headers.upgrade:
                query = f"?{head.query}" if head.query else ""
                return self._redirect(connection, head, entry.prefix_with_slash + query)
            target = entry.strip_prefix(target)
            if entry.route.forward_prefix and entry.stripped_prefix:
                request_headers = headers.with_prefix(request_headers, entry.stripped_prefix)

        rewriter: HostRewriter | None = None
        if entry.host_header:
            request_headers = headers.with_host(request_headers, entry.host_header)
            rewriter = HostRewriter(request_headers, entry.host_header)
        if entry.rewrites_responses:
            rewriter = SiteRewriter(request_headers, entry.host_header, entry.stripped_prefix)
        return RequestForwarder(connection, head, proxy, entry.pool, request_headers, target, match.address, rewriter)

    def find(self, request: Request) -> Route:
        """Return the handler for a response that the proxy generates itself. Called by ``HttpExchange``."""
        assert self._local_route is not None
        return self._local_route

    def _match_route(self, connection: HttpConnection, head: ParsedHead) -> RouteMatch:
        address, request_headers = client_of(connection, head, self._address_resolver(), self._admits)
        return RouteMatch(head, self.options, self._proxy.routes, address, request_headers)

    def _redirect(self, connection: HttpConnection, head: ParsedHead, location: str) -> HttpExchange:
        redirect = Response(b"", HTTPStatus.PERMANENT_REDIRECT, [(b"Location", location.encode("latin-1"))])
        return self._respond_locally(connection, head, redirect)

    def _respond_locally(
        self, connection: HttpConnection, head: ParsedHead, answer: Response | HttpError
    ) -> HttpExchange:
        async def respond(request: Request) -> Response:
            if isinstance(answer, HttpError):
                raise HttpError(answer.status, answer.message, answer.headers)
            return answer

        self._local_route = Route(method="", path="", handler=respond)
        return HttpExchange(connection, head)


def client_of(
    connection: HttpConnection, head: ParsedHead, address_resolver: ClientAddressResolver, admits: Callable[[str], bool]
) -> tuple[str, headers.RequestHeaders]:
    """Return a request's client address and the headers to forward. Raises ``HttpError`` if the address is blocked."""
    client = connection.client
    address = client.host
    trusted = address_resolver.trusts(client.host)
    if trusted:
        address = address_resolver.client(address, head.headers).address
        if address != client.host and not admits(address):
            raise HttpError(*NOT_ADMITTED)
    return address, headers.request_headers_of(head.headers, address, client.secure, trusted)
