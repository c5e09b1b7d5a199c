"""Serves relay's HTTP routes as a ``twisted.web`` resource."""

from __future__ import annotations

import io
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Any, Final

from twisted.internet.address import UNIXAddress
from twisted.internet.defer import CancelledError, TimeoutError
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.internet.task import LoopingCall
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET

from relay.http.body import RequestBody
from relay.http.exchange import FAILED, LATE
from relay.http.message import HttpError, HttpPeer, ParsedHead, Response
from relay.http.request import HeadCache, Request
from relay.http.response_writer import ResponseWriter, in_pieces, is_bodiless
from relay.http.site import Route, RouteFinder
from relay.util.coroutines import start_coroutine

log = Logger()

STALL_S: Final = 60.0
"""How long the send buffer may stay full before the connection is aborted.

This is needed because ``twisted.web`` has no timeout of its own while it sends a response.
"""


class RouteResource(Resource):
    """A resource that handles all paths below its own, by passing each request to the matching route.

    Routes see paths relative to the resource, so it works under any prefix. Routes that take over the connection, such
    as WebSocket upgrades, are not supported.

    Args:
        peer_of: Describes the client of a ``twisted.web`` request. The default uses the connection's address.
    """

    isLeaf = True

    def __init__(
        self, routes: RouteFinder, clock: IReactorTime, peer_of: Callable[[Any], HttpPeer] | None = None
    ) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # Twisted's is untyped
        self._routes = routes
        self._clock = clock
        self._peer_of = peer_of or connection_peer

    def render(self, web_request: Any) -> int:
        """Start the route's handler, which is cancelled if the client disconnects."""
        if has_client_left(web_request):
            return NOT_DONE_YET
        lost = web_request.notifyFinish()
        work = start_coroutine(self._serve(web_request))
        work.addErrback(_abort, web_request)
        lost.addErrback(lambda _: work.cancel())
        return NOT_DONE_YET

    async def _serve(self, web_request: Any) -> None:
        head = _head_of(web_request)
        request = Request(head, self._peer_of(web_request), HeadCache(head.headers, None))
        route = self._routes.find(request)
        try:
            if head.length:
                request.body = _body_of(web_request, head.length, route.limits.body_bytes_max)
            response = await self._handle(route, request)
        except HttpError as error:
            response = route.refusal(error)
        await self._respond(web_request, response)

    async def _handle(self, route: Route, request: Request) -> Response:
        """Run the handler within the route's time limit, turning any failure into an ``HttpError``."""
        work = start_coroutine(route.handler(request))
        if route.limits.answer_s is not None:
            work.addTimeout(route.limits.answer_s, self._clock)
        try:
            return await work
        except HttpError, CancelledError:
            raise
        except TimeoutError:
            raise LATE from None
        except Exception:  # noqa: BLE001 - a handler's exception is logged and becomes an error response
            log.failure("failed to answer {method} {path!r}", method=request.method, path=request.path)
            raise FAILED from None

    async def _respond(self, web_request: Any, response: Response) -> None:
        body = response.body
        bodiless = is_bodiless(response.status)
        web_request.defaultContentType = None
        web_request.setResponseCode(int(response.status))
        for name, value in response.headers:
            web_request.responseHeaders.addRawHeader(name, value)
        length = len(body) if isinstance(body, bytes) and response.length is None else response.length
        if length is not None and not bodiless:
            web_request.setHeader(b"Content-Length", b"%d" % length)

        if isinstance(body, bytes):
            # Without backpressure, the responses to pipelined requests would pile up for a client that does not read.
            body = in_pieces(body)
        async with aclosing(body):
            if web_request.method != b"HEAD" and not bodiless:
                await self._stream(web_request, body, response)
        web_request.finish()

    async def _stream(self, web_request: Any, body: AsyncGenerator[bytes], response: Response) -> None:
        """Write ``body`` as fast as the client reads it, and periodically send the response's keep-alive bytes."""
        stall_timer: IDelayedCall | None = None

        def update_stall_timer(blocked: bool) -> None:
            nonlocal stall_timer
            if blocked and stall_timer is None:
                stall_timer = self._clock.callLater(STALL_S, lambda: web_request.transport.abortConnection())
            elif not blocked and stall_timer is not None:
                if stall_timer.active():
                    stall_timer.cancel()
                stall_timer = None

        writer = ResponseWriter(
            lambda function: self._clock.callLater(0, function), lambda: update_stall_timer(writer.blocked)
        )
        interval_s, heartbeat_bytes = response.heartbeat or (0.0, b"")

        def send_heartbeat() -> None:
            if not writer.blocked:
                web_request.write(heartbeat_bytes)

        heartbeat = LoopingCall(send_heartbeat)
        heartbeat.clock = self._clock
        web_request.registerProducer(writer, True)
        if heartbeat_bytes:
            heartbeat.start(interval_s, now=False)

        try:
            await writer.send(web_request.write, body, response.length, chunked=False)  # twisted.web adds the chunks
        finally:
            writer.detach()
            update_stall_timer(False)
            if heartbeat.running:
                heartbeat.stop()
        web_request.unregisterProducer()


class _NoConnection:
    """The source of a request body that ``twisted.web`` has already received."""

    def write(self, data: bytes) -> None:
        pass

    def update_reading(self) -> None:
        pass


def _head_of(web_request: Any) -> ParsedHead:
    # ``postpath`` is percent-decoded, but routes decode paths themselves.
    segments = web_request.path.split(b"/")
    path = (b"/" + b"/".join(segments[len(segments) - len(web_request.postpath) :])).decode("latin-1")
    query = web_request.uri.partition(b"?")[2].decode("latin-1")
    raw_headers = web_request.requestHeaders.getAllRawHeaders()
    headers = [(name.lower(), value) for name, values in raw_headers for value in values]
    length = web_request.content.seek(0, io.SEEK_END)
    target = f"{path}?{query}" if query else path
    method = web_request.method.decode("latin-1")
    return ParsedHead(
        method, target, path, query, headers, length, is_http_10=False, keep_alive=True, expects_continue=False
    )


def _body_of(web_request: Any, length: int, bytes_max: int) -> RequestBody:
    """Return the request's body. If the body is too large, raise ``HttpError`` without reading it."""
    body = RequestBody(length, bytes_max, expected=False, connection=_NoConnection())
    if body.failure is not None:
        raise body.failure
    web_request.content.seek(0)
    body.feed(web_request.content.read())
    return body


def has_client_left(web_request: Any) -> bool:
    """Return whether the client of a ``twisted.web`` request has disconnected, which also discards the request's body.

    Wrappers such as ``twisted.web.guard`` render their resource once the login has finished, even in that case.
    """
    return web_request.channel is None


def connection_peer(web_request: Any) -> HttpPeer:
    """Describe the client of a ``twisted.web`` request by the address of its connection."""
    address = web_request.getClientAddress()
    # An empty host means a Unix socket, which is local. A client of any other kind of transport must not be.
    host = "" if isinstance(address, UNIXAddress) else getattr(address, "host", "0.0.0.0")
    return HttpPeer(address, host.removeprefix("::ffff:"), web_request.isSecure())


def _abort(failure: Failure, web_request: Any) -> None:
    """Drop the connection, so that the client can tell that the response is incomplete."""
    if not failure.check(CancelledError):
        log.failure("failed to send the response to {path!r}", failure, path=web_request.path)
    if not has_client_left(web_request):
        web_request.transport.abortConnection()
