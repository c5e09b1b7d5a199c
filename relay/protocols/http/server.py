"""HTTP/1.1 on a listener, and the request head that decides between it and WebSocket.

    RequestHead ── upgrade to websocket, and the listener has it ─▶ relay.protocols.websocket
                └─ anything else, and the listener has http ──────▶ relay.http

The head is collected here and looked at once, before any of HTTP's or Autobahn's objects exist: a WebSocket connection
never pays for an HTTP one. An upgrade on a connection that served requests before (proxies that keep connections do
that) comes as a request for the WebSocket's path, whose answer hands the connection over.

Limits: the first head must be complete within the handshake time-out, each further one within ``http.idle_timeout_s``
after the response before it; a head is bounded by ``http.request_bytes_max``, bodies and answers by the ``Limits`` of
their route.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import Any, Final

from relay.dialects.registry import OWN_UPGRADES
from relay.http import client_address
from relay.http.connection import HEAD_END, HttpConnection, HttpFactory, HttpOptions
from relay.http.message import TAKEN_OVER, Headers, HttpError, HttpPeer, Request, Response
from relay.http.site import Route, RouteFinder, refusing
from relay.protocols.listener_context import ListenerContext, PendingConnection, SetupProtocol, pass_on

NOT_ADMITTED: Final = refusing(HTTPStatus.FORBIDDEN, "this address may not connect (allow and deny of the listener)")
UPGRADE: Final = re.compile(rb"\r\nupgrade[ \t]*:[^\r\n]*\bwebsocket\b", re.IGNORECASE)


def error_response(code: int, sentence: str, headers: Iterable[tuple[str, str]] = ()) -> bytes:
    """A whole response that ends the connection: status, ``headers``, and ``sentence`` as plain text."""
    body = sentence.encode() + b"\n"
    fields = list(headers)
    upgrade = any(name.lower() == "upgrade" for name, _ in fields)
    lines = [
        f"HTTP/1.1 {int(code)} {HTTPStatus(code).phrase}",
        *(f"{name}: {value}" for name, value in fields),
        "Content-Type: text/plain; charset=utf-8",
        f"Content-Length: {len(body)}",
        f"Connection: {'upgrade, ' if upgrade else ''}close",
    ]
    return "\r\n".join(lines).encode() + HEAD_END + body


class RequestHead(SetupProtocol):
    """Collects the first request's head, then hands the connection over."""

    __slots__ = ()

    def step(self) -> None:
        """Look for the end of the head."""
        entrance = self.arrival.entrance
        end = self.data.find(HEAD_END)
        if end < 0 or end > entrance.listener.http.request_bytes_max:
            if len(self.data) > entrance.listener.http.request_bytes_max:
                self.refuse(error_response(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, "the request head is too large"))
            return
        data, self.data = self.data, b""
        websockets = entrance.websockets
        if websockets is not None and (
            entrance.pages is None or (UPGRADE.search(data, 0, end) and not _is_routed(entrance, data))
        ):
            refusal = websockets.serve(self.arrival, self.transport, data, end + len(HEAD_END))
            if refusal:
                self.refuse(refusal)
        elif entrance.pages is not None:
            self.arrival.arrived()
            pass_on(self.transport, entrance.pages.serve(self.arrival), data)
        else:
            self.drop()


def _is_routed(entrance: ListenerContext, head: bytes) -> bool:
    """Whether a path of HTTP may open the WebSocket that ``head`` asks for."""
    if entrance.websockets is None or OWN_UPGRADES.isdisjoint(entrance.listener.protocols):
        return False
    path = head.partition(b" ")[2].partition(b" ")[0].partition(b"?")[0]
    return path.decode("latin-1") not in entrance.websockets.offers.paths


class ListenerHttpPeer(HttpPeer, frozen=True, kw_only=True):
    """A client of a listener, with what the listener knows of its connection."""

    arrival: PendingConnection

    def caller(self, headers: Headers) -> client_address.ClientAddress:
        """As the listener's proxies and origins have it."""
        arrival = self.arrival
        return arrival.entrance.locality.client(arrival.host, headers, arrival.local)


class HttpServer:
    """HTTP of one listener: ``site`` answers, but for the WebSocket's path."""

    def __init__(self, entrance: ListenerContext, site: RouteFinder) -> None:
        self._entrance = entrance
        self._site = site
        self._upgrade = Route("", "", self._open_websocket)
        self._factory = HttpFactory(self, entrance.clock, entrance.wheel, refused=self._refused)
        self.configure()

    def configure(self) -> None:
        """Take the listener's configuration, for all connections."""
        http = self._entrance.listener.http
        self._factory.options = HttpOptions(http.request_bytes_max, http.idle_timeout_s)

    def stop(self) -> None:
        """End each connection with its next answer, or when it has been idle for long."""
        self._factory.closing = True

    def serve(self, arrival: PendingConnection) -> HttpConnection:
        """The protocol of one connection."""
        entrance = self._entrance
        visitor = ListenerHttpPeer(
            arrival.remote, arrival.host, arrival.secure, entrance.name, arrival.certificate, arrival=arrival
        )
        return self._factory.connection(visitor, lambda: entrance.leave(arrival.host))

    def find(self, request: Request) -> Route:
        """The route of ``request``; a client that a trusted proxy names must be one that may come in."""
        known = request.known
        if known.route is not None:
            request.rest = known.rest
            return known.route
        entrance = self._entrance
        if entrance.locality.trusts(request.client.host):
            address = request.caller.address
            if address != request.client.host and entrance.gate.admit(address, entrance.name):
                return NOT_ADMITTED
            return self._find(request)  # asked for each request: who is admitted may change
        known.route = self._find(request)
        known.rest = request.rest
        return known.route

    def _find(self, request: Request) -> Route:
        entrance = self._entrance
        if entrance.websockets is not None and request.path in entrance.websockets.offers.paths:
            return self._upgrade
        return self._site.find(request)

    def _refused(self) -> None:
        self._entrance.refused += 1

    async def _open_websocket(self, request: Request) -> Response:
        """Hand the connection over when an upgrade is asked for, else say that it is needed."""
        if b"websocket" not in request.all(b"upgrade").lower():
            sentence = "this path accepts WebSocket connections only"
            raise HttpError(HTTPStatus.UPGRADE_REQUIRED, sentence, [(b"Upgrade", b"websocket")])
        lines = [f"{request.method} {request.target} HTTP/1.1".encode("latin-1")]
        lines.extend(b"%b: %b" % header for header in request.headers)
        head = b"\r\n".join(lines) + HEAD_END

        def take(transport: Any, data: bytes, lost: Callable[[], None]) -> None:
            # The WebSocket leaves the entrance itself: ``lost`` is not called.
            assert isinstance(request.client, ListenerHttpPeer) and self._entrance.websockets is not None
            arrival = request.client.arrival
            arrival.expect(transport)
            pass_on(transport, self._entrance.websockets.opening(arrival), head + data)

        return Response(status=TAKEN_OVER, tunnel=take)
