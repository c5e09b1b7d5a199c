"""Runs the handler for one HTTP request and writes its response.

In the diagram, ``body_s`` and ``answer_s`` are the route's timeouts for receiving the body and for the handler.

    handling ──the handler returns──▶ responding ──all is written──▶ finished
      │ body_s, answer_s                │ the client stops reading, or the body fails
      ▼ 408, 503                        ▼ aborted, so the client can tell that the response is incomplete
"""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.http.body import RequestBody
from relay.http.message import JSON, NO_STORE, TAKEN_OVER, HttpError, Response
from relay.http.request import HeadCache, Request
from relay.http.response_writer import (
    PIECE_BYTES_MAX,
    close_unsent_body,
    encode_chunk,
    encode_json_response,
    encode_response_head,
    in_pieces,
    is_bodiless,
)
from relay.http.site import ShortcutResult, ShortcutRoute
from relay.util.coroutines import run_eagerly, start_coroutine

if TYPE_CHECKING:
    from relay.http.connection import HttpConnection
    from relay.http.message import ParsedHead

log = Logger(__name__)

FAILED: Final = HttpError(HTTPStatus.INTERNAL_SERVER_ERROR, "the node failed to answer; its log has the error")
LATE: Final = HttpError(HTTPStatus.SERVICE_UNAVAILABLE, "the answer took too long")
SLOW: Final = HttpError(HTTPStatus.REQUEST_TIMEOUT, "the body took too long")


class HttpExchange:
    """One request and its response.

    Attributes:
        body: The request body, or None if there is none.
        headers_sent: Whether the response headers have been written.
    """

    __slots__ = (
        "_connection",
        "_has_timed_out",
        "_head",
        "_heartbeat",
        "_request",
        "_route",
        "_work",
        "body",
        "headers_sent",
    )

    def __init__(self, connection: HttpConnection, head: ParsedHead) -> None:
        self._connection = connection
        self._head = head
        self._work: Deferred[Any] | None = None
        self._heartbeat: tuple[float, bytes] | None = None
        self._has_timed_out = False
        self.headers_sent = False

        cache = connection.head_cache
        options = connection.factory.options
        if (
            cache is None
            or cache.options is not options
            or cache.query != head.query
            or cache.headers != head.cached_headers
        ):
            cache = HeadCache(head.cached_headers, options, head.query)
            connection.head_cache = cache

        self._request = Request(head, connection.client, cache)
        self._route = connection.factory.site.find(self._request)
        self.body: RequestBody | None = None

    def start(self) -> None:
        """Run the handler."""
        route = self._route
        length = self._head.length
        connection = self._connection
        try:
            result: Any = None
            if type(route) is ShortcutRoute and 0 < length <= route.limits.body_bytes_max:
                result = self._try_shortcut(route, length)
            if result is None:
                result = self._run_handler()
        except Exception:  # noqa: BLE001 - a handler's exception is logged and becomes an error response
            self._handle_failure(Failure())
            return

        if isinstance(result, (bytes, Response)):
            self._send_result(result)
        else:
            self._work = result
            connection.restart_timer()
            # The callbacks may run synchronously.
            result.addCallbacks(self._send_result, self._handle_failure)

    def _try_shortcut(self, route: ShortcutRoute, length: int) -> ShortcutResult:
        connection = self._connection
        unread = connection.unread
        if len(unread) < length or self._request.coding:
            return None
        connection.unread = unread[length:]
        result = route.shortcut(self._request, unread[:length])
        if result is None:
            connection.unread = unread
        return result

    def _run_handler(self) -> Response | Deferred[Response]:
        head = self._head
        if head.length:
            body_bytes_max = self._route.limits.body_bytes_max
            body = RequestBody(head.length, body_bytes_max, head.expects_continue, self._connection)
            self.body = self._request.body = body
            self._connection.feed_body(body)
            if body.failure is not None:
                return self._route.refusal(body.failure)
        return run_eagerly(self._route.handler(self._request))

    def lost(self) -> None:
        """Cancel the work in progress, because the connection was lost."""
        work = self._work
        self._work = None
        if work is not None:
            work.cancel()

    # --- time -------------------------------------------------------------------------------------------------------

    def timeout_s(self) -> float | None:
        """Return the timeout for the current phase, or None for no timeout."""
        limits = self._route.limits
        if self.headers_sent:
            return None if self._heartbeat is None else self._heartbeat[0]
        if self._has_timed_out:
            return self._connection.factory.options.idle_s
        if self.body is None or self.body.is_complete or self.body.failure is not None:
            return limits.answer_s
        return self._connection.factory.options.idle_s if limits.body_s is None else limits.body_s

    def expire(self) -> bool:
        """Handle a timeout, or send a keep-alive. Return False to abort the connection."""
        body = self.body
        work = self._work
        if self.headers_sent:
            assert self._heartbeat is not None
            self._connection.write(self._heartbeat[1])
        elif self._has_timed_out or work is None:
            return False
        elif body is None or body.is_complete or body.failure is not None:
            self._has_timed_out = True
            work.cancel()
        elif self._route.limits.body_s is not None or self._connection.reading:
            body.fail(SLOW)
        return True

    def progressed(self) -> None:
        """Update the timer after more of the body has arrived."""
        body = self.body
        assert body is not None
        if body.is_complete or body.failure is not None or self._route.limits.body_s is None:
            self._connection.restart_timer()

    def unblocked(self) -> None:
        """Do nothing, because the ``ResponseWriter`` resumes a streaming body by itself."""

    # --- the response -----------------------------------------------------------------------------------------------

    def _handle_failure(self, failure: Failure) -> None:
        """Send an error response for an exception from the handler."""
        if self._connection.detached:
            return  # The handler was cancelled.
        error = failure.value
        if self._has_timed_out:
            error = LATE
        elif not isinstance(error, HttpError):
            log.failure("failed to answer {method} {path!r}", failure, method=self._head.method, path=self._head.path)
            error = FAILED
        self._send_error(error)

    def _send_error(self, error: HttpError) -> None:
        self._send_response(self._route.refusal(error))

    def _send_result(self, result: bytes | Response) -> None:
        """Write a response, or the JSON that a shortcut has returned."""
        connection = self._connection
        head = self._head
        if not isinstance(result, bytes):
            self._send_response(result)
        elif not head.keep_alive or head.is_http_10 or connection.factory.closing:
            self._send_response(Response(result, headers=[JSON, NO_STORE]))
        elif not connection.detached:
            self.headers_sent = True
            connection.write(encode_json_response(result))
            connection.finished(True)

    def _send_response(self, response: Response) -> None:
        """Write ``response``, or start streaming it."""
        connection = self._connection
        if connection.detached:
            close_unsent_body(response)
            return
        if response.tunnel is not None:
            self._hand_over(response)
            return

        head = self._head
        body = self.body
        content = response.body
        bodiless = is_bodiless(response.status)
        length = len(content) if isinstance(content, bytes) and response.length is None else response.length
        chunked = length is None and not head.is_http_10
        # Without a length or chunked encoding, closing the connection marks the end of the body.
        keep_alive = (
            head.keep_alive
            and not self._has_timed_out
            and not connection.factory.closing
            and (chunked or length is not None)
        )
        keep_alive = keep_alive and (body is None or body.is_complete or body.is_skippable())

        if bodiless:
            framing = b""
        elif length is not None:
            framing = b"Content-Length: %d\r\n" % length
        else:
            framing = b"Transfer-Encoding: chunked\r\n" if chunked else b""
        if keep_alive:
            connection_header = b"keep-alive" if head.is_http_10 else b""
        else:
            connection_header = b"close"

        try:
            response_head = encode_response_head(response.status, response.headers, framing, connection_header)
        except ValueError:
            close_unsent_body(response)
            self._handle_failure(Failure())
            return

        self.headers_sent = True
        if body is not None:
            body.expects_continue = False
        if head.method == "HEAD" or bodiless:
            close_unsent_body(response)
            connection.write(response_head)
            connection.finished(keep_alive)
        elif isinstance(content, bytes) and len(content) <= PIECE_BYTES_MAX:
            # Fast path: one write.
            connection.write(response_head + content)
            connection.finished(keep_alive)
        else:
            connection.write(response_head)
            self._stream_body(response, length, chunked, keep_alive)

    def _stream_body(self, response: Response, length: int | None, chunked: bool, keep_alive: bool) -> None:
        connection = self._connection
        source = in_pieces(response.body) if isinstance(response.body, bytes) else response.body
        if response.heartbeat is not None:
            interval_s, heartbeat = response.heartbeat
            self._heartbeat = (interval_s, encode_chunk(heartbeat) if chunked else heartbeat)

        def broken(failure: Failure) -> None:
            if connection.detached:
                return
            if not failure.check(CancelledError):
                log.failure("failed to stream the response to {path!r}", failure, path=self._head.path)
            connection.abort()

        self._work = work = start_coroutine(connection.writer.send(connection.write, source, length, chunked))
        connection.restart_timer()
        work.addCallbacks(lambda _: connection.finished(keep_alive), broken)

    def _hand_over(self, response: Response) -> None:
        """Write the response headers, if any, and hand the connection over to ``response.tunnel``."""
        assert response.tunnel is not None
        if response.status != TAKEN_OVER:
            self._connection.write(encode_response_head(response.status, response.headers, b""))
        self._connection.hand_over(response.tunnel)
