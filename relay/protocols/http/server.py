"""Serves HTTP/1.1 on a listener, and routes WebSocket upgrades to ``relay.protocols.websocket``.

``RequestHead`` inspects the first request's headers before any HTTP or Autobahn object is created, so WebSocket
connections avoid the cost of those objects. A keep-alive connection, typically from a proxy, can also upgrade in a
later request. In that case, the HTTP route for the WebSocket path hands the connection over.

The headers of the first request must arrive within the handshake timeout. Those of a later request must arrive within
``http.idle_timeout_s`` of the previous response. ``http.request_bytes_max`` limits the size of the headers, and each
route's ``RouteLimits`` apply to the rest of the request.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import Any, Final

from relay.dialects.registry import OWN_UPGRADES
from relay.http import client_address
from relay.http.connection import HEAD_END, HttpConnection, HttpFactory, RequestProcessor
from relay.http.exchange import HttpExchange
from relay.http.message import TAKEN_OVER, Headers, HttpError, HttpOptions, HttpPeer, ParsedHead, Response
from relay.http.request import Request
from relay.http.site import NOT_FOUND_ROUTE, Route, RouteFinder, rejecting_route
from relay.protocols.disabled_protocols import report_stripped_upgrade, report_upgrade
from relay.protocols.listener_context import ListenerContext, PendingConnection, SetupProtocol, switch_protocol
from relay.wire import kinds

REFUSED: Final = {
    kinds.UNAUTHORIZED: "this address may not connect (allow and deny of the listener)",
    kinds.LIMIT: "the node or this address has reached its connection limit (limits.connections_max, "
    "limits.connections_per_address_max)",
}
"""Maps the close reasons with which admission control rejects a connection to their error messages."""
NOT_ADMITTED: Final = rejecting_route(HTTPStatus.FORBIDDEN, REFUSED[kinds.UNAUTHORIZED])
AT_LIMIT: Final = rejecting_route(HTTPStatus.FORBIDDEN, REFUSED[kinds.LIMIT])
STOPPING: Final = rejecting_route(HTTPStatus.SERVICE_UNAVAILABLE, "the node is stopping")
UPGRADE: Final = re.compile(rb"\r\nupgrade[ \t]*:[^\r\n]*\bwebsocket\b", re.IGNORECASE)


def error_response(code: int, text: str, headers: Iterable[tuple[str, str]] = ()) -> bytes:
    """Encode a complete response that closes the connection, with ``text`` as its plain-text body."""
    body = text.encode() + b"\n"
    fields = list(headers)
    offers_upgrade = any(name.lower() == "upgrade" for name, _ in fields)
    lines = [
        f"HTTP/1.1 {int(code)} {HTTPStatus(code).phrase}",
        *(f"{name}: {value}" for name, value in fields),
        "Content-Type: text/plain; charset=utf-8",
        f"Content-Length: {len(body)}",
        f"Connection: {'upgrade, ' if offers_upgrade else ''}close",
    ]
    return "\r\n".join(lines).encode() + HEAD_END + body


class RequestHead(SetupProtocol):
    """Buffers the first request's headers, then hands the connection to HTTP or WebSocket."""

    __slots__ = ()

    def process_buffer(self) -> None:
        """Hand the connection over once the headers are complete. Reject the request if they are too large."""
        listener_context = self.pending.listener_context
        end = self.data.find(HEAD_END)
        if end < 0 or end > listener_context.listener.http.request_bytes_max:
            if len(self.data) > listener_context.listener.http.request_bytes_max:
                self.refuse(error_response(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, "the request head is too large"))
            return

        data = self.data
        self.data = b""
        websockets = listener_context.websockets
        if websockets is not None and (
            listener_context.http is None or (UPGRADE.search(data, 0, end) and not _is_routed(listener_context, data))
        ):
            refusal = websockets.serve(self.pending, self.transport, data, end + len(HEAD_END))
            if refusal:
                self.refuse(refusal)
        elif listener_context.http is not None:
            self.pending.cancel_handshake_timeout()
            switch_protocol(self.transport, listener_context.http.serve(self.pending), data)
        else:
            self.drop()


def _is_routed(listener_context: ListenerContext, head: bytes) -> bool:
    """Return whether an HTTP route, rather than the listener's WebSocket handler, should handle this upgrade."""
    if listener_context.websockets is None or OWN_UPGRADES.isdisjoint(listener_context.listener.protocols):
        return False
    path = head.partition(b" ")[2].partition(b" ")[0].partition(b"?")[0]
    return path.decode("latin-1") not in listener_context.websockets.selector.paths


def _offered_subprotocols(request: Request) -> list[str]:
    offered = request.all(b"sec-websocket-protocol").decode("latin-1")
    return [name.strip() for name in offered.split(",")]


class ListenerHttpPeer(HttpPeer, frozen=True, kw_only=True):
    """An HTTP client, together with the listener's information about its connection."""

    pending: PendingConnection

    @property
    def realm(self) -> str:
        """The listener's realm."""
        return self.pending.listener_context.listener.realm

    def caller(self, headers: Headers) -> client_address.ClientAddress:
        """Resolve the client's address using the listener's trusted proxies and allowed origins."""
        pending = self.pending
        return pending.listener_context.address_resolver.client(pending.host, headers, pending.local)


class AdmittedRoutes:
    """Routes the requests of one listener.

    If a request comes through a trusted proxy, admission control is first applied to the real client.
    """

    def __init__(self, context: ListenerContext, routes: RouteFinder) -> None:
        self._context = context
        self._routes = routes

    def find(self, request: Request) -> Route:
        return _refusal_for(self._context, request) or self._routes.find(request)


def _refusal_for(context: ListenerContext, request: Request) -> Route | None:
    """Return the route that refuses the client behind a trusted proxy, or None if it may connect or has no proxy.

    The proxy's own address was checked when it connected.
    """
    address = request.caller.address
    reason = 0 if address == request.client.host else context.gate.admit(address, context.name)
    if not reason:
        return None
    if reason == kinds.LIMIT:
        return AT_LIMIT
    return STOPPING if reason == kinds.UNAVAILABLE else NOT_ADMITTED


Divert = Callable[[HttpConnection, ParsedHead], RequestProcessor | None]
"""A function that may take over a request. It returns a request processor, or None to use the listener's routes."""


class _DivertingFactory(HttpFactory):
    """Offers each request to ``divert`` before it is routed."""

    def __init__(self, plain: HttpFactory, divert: Divert) -> None:
        super().__init__(plain.site, plain.clock, plain.wheel, plain.options, plain.refused)
        self._divert = divert

    def exchange(self, connection: HttpConnection, head: ParsedHead) -> RequestProcessor:
        return self._divert(connection, head) or super().exchange(connection, head)


class HttpServer:
    """Serves HTTP on one listener. ``site`` routes every request except those for the WebSocket path."""

    def __init__(self, listener_context: ListenerContext, site: RouteFinder) -> None:
        self._listener_context = listener_context
        self._site = site
        self._upgrade = Route(method="", path="", handler=self._open_websocket)
        self._factory = HttpFactory(self, listener_context.clock, listener_context.wheel, refused=self._count_rejection)
        self.configure()

    def divert(self, divert: Divert) -> None:
        """On future connections, let the function ``divert`` take over each request before it is routed."""
        self._factory = _DivertingFactory(self._factory, divert)

    def configure(self) -> None:
        """Apply the listener's current HTTP settings to all connections."""
        http = self._listener_context.listener.http
        self._factory.options = HttpOptions(http.request_bytes_max, http.idle_timeout_s)

    def stop(self) -> None:
        """Close each connection after its next response, or at its idle timeout."""
        self._factory.closing = True

    def close(self) -> None:
        """Start no further request, and close each connection once it has none in progress."""
        self._factory.close()

    @property
    def is_answering(self) -> bool:
        """Whether a request is waiting for its response to begin, or a response for its client to read it."""
        return any(
            connection.writer.blocked
            or (isinstance(connection.exchange, HttpExchange) and not connection.exchange.headers_sent)
            for connection in self._factory.connections
        )

    def serve(self, pending: PendingConnection) -> HttpConnection:
        """Create the protocol for a new connection."""
        listener_context = self._listener_context
        client = ListenerHttpPeer(
            pending.remote, pending.host, pending.secure, listener_context.name, pending.certificate, pending=pending
        )
        return self._factory.connection(client, lambda: listener_context.remove_connection(pending.host))

    def find(self, request: Request) -> Route:
        """Return the request's route.

        If the request came through a trusted proxy, first check that the client may connect.
        """
        cache = request.head_cache
        method_and_path = request.method, request.path
        if cache.route is not None and cache.route_for == method_and_path:
            request.rest = cache.rest
            return cache.route

        listener_context = self._listener_context
        if listener_context.address_resolver.trusts(request.client.host):
            # The route is not cached, because admission must be checked for each request.
            return _refusal_for(listener_context, request) or self._find_uncached(request)

        cache.route = self._find_uncached(request)
        cache.route_for = method_and_path
        cache.rest = request.rest
        return cache.route

    def _find_uncached(self, request: Request) -> Route:
        listener_context = self._listener_context
        is_upgrade = b"websocket" in request.all(b"upgrade").lower()
        websockets = listener_context.websockets
        # A WebSocket at the root shares its path with the index page.
        if websockets is not None and request.path in websockets.selector.paths and (is_upgrade or request.path != "/"):
            return self._upgrade

        route = self._site.find(request)
        if is_upgrade:
            is_path_free = route is NOT_FOUND_ROUTE or request.path == "/"
            if is_path_free and self._serves_subprotocol(request):
                return self._upgrade
            self._report_unserved_upgrade(request, route)
        return route

    def _serves_subprotocol(self, request: Request) -> bool:
        """Return whether the request offers a subprotocol that is served on its path, as MQTT's is on any."""
        websockets = self._listener_context.websockets
        return websockets is not None and websockets.selector.serves(request.path, _offered_subprotocols(request))

    def _report_unserved_upgrade(self, request: Request, route: Route) -> None:
        context = self._listener_context
        has_upgrade_routes = not OWN_UPGRADES.isdisjoint(context.listener.protocols)
        if has_upgrade_routes and route is not NOT_FOUND_ROUTE:
            return

        report_upgrade(context, request.caller.address, request.path, _offered_subprotocols(request))

    def _count_rejection(self) -> None:
        self._listener_context.refused += 1

    async def _open_websocket(self, request: Request) -> Response:
        """Hand an upgrade request over to WebSocket, or respond with 426 Upgrade Required."""
        if b"websocket" not in request.all(b"upgrade").lower():
            if request.all(b"sec-websocket-key"):
                report_stripped_upgrade(self._listener_context, request.caller.address)
            text = "this path accepts WebSocket connections only"
            raise HttpError(HTTPStatus.UPGRADE_REQUIRED, text, [(b"Upgrade", b"websocket")])

        lines = [f"{request.method} {request.target} HTTP/1.1".encode("latin-1")]
        lines.extend(b"%b: %b" % header for header in request.headers)
        head = b"\r\n".join(lines) + HEAD_END

        def take_over(transport: Any, data: bytes, lost: Callable[[], None]) -> None:
            # The WebSocket releases the connection count itself, so ``lost`` is not called.
            assert isinstance(request.client, ListenerHttpPeer) and self._listener_context.websockets is not None
            pending = request.client.pending
            pending.start_handshake_timeout(transport)
            self._listener_context.websockets.take_over(pending, transport, head, data)

        return Response(status=TAKEN_OVER, tunnel=take_over)
