"""Forwards one HTTP request to a backend, and streams the response back as fast as the client reads it.

If no connection can be made, another backend is tried. A request that was already sent is repeated only if all of these
conditions hold:

- Its method is idempotent.
- Its body is still in memory.
- It was sent on a reused connection that then closed without a response. The backend may have been closing that
  connection as idle just as the request was sent.

After a 101 (Switching Protocols) response, the ``splice`` module takes over the connection.

A ``relay.http`` connection normally handles each request with an ``HttpExchange``. For proxied requests, it uses a
``RequestForwarder`` instead. The forwarder is written with callbacks, so it can forward a small request over an idle
backend connection without creating a coroutine or a Deferred.
"""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred, maybeDeferred
from twisted.python.failure import Failure

from relay.http.body import RequestBody
from relay.http.connection import HttpConnection
from relay.http.exchange import SLOW
from relay.http.framing import BadFraming, ContentLengthFraming, Framing, LenientChunkedFraming
from relay.http.head import CHUNKED
from relay.http.message import HttpError, ParsedHead
from relay.http.response_writer import LAST_CHUNK, ResponseWriter, encode_chunk, encode_response_head
from relay.http.site import render_plain_error
from relay.nat.proxy import headers
from relay.nat.proxy.backend import Backend, BackendConnection
from relay.nat.proxy.connectors import TUNNEL
from relay.nat.proxy.headers import BadBackendResponse, RequestHeaders, ResponseHeaders, cookie_of
from relay.nat.proxy.pool import Pool
from relay.nat.proxy.rewriting import HostRewriter
from relay.nat.proxy.routes import host_of
from relay.nat.proxy.splice import Splice
from relay.util.coroutines import start_coroutine

if TYPE_CHECKING:
    from relay.nat.proxy.proxy import Proxy

IDEMPOTENT: Final = frozenset(("GET", "HEAD", "OPTIONS", "PUT", "DELETE", "TRACE"))
INTERIM_MAX: Final = 8
"""How many 1xx responses may precede the final one. They are not forwarded."""

NO_BACKEND: Final = HttpError(
    HTTPStatus.SERVICE_UNAVAILABLE, "no backend can take this request now", [(b"Retry-After", b"1")]
)
NO_ANSWER: Final = HttpError(HTTPStatus.BAD_GATEWAY, "the backend cannot be reached, or gave no valid answer")
DRAINING: Final = HttpError(
    HTTPStatus.SERVICE_UNAVAILABLE,
    "the node is draining and is closing its tunnels; try again",
    [(b"Retry-After", b"1")],
)
ADDRESS_DENIED: Final = HttpError(HTTPStatus.FORBIDDEN, "this address may not use this tunnel")
BACKEND_TIMEOUT: Final = HttpError(HTTPStatus.GATEWAY_TIMEOUT, "the backend did not answer in time")


class RequestForwarder:
    """Forwards one request.

    ``target`` is the request target to send to the backend, and ``address`` is the client's address. ``rewriter``
    adapts the response's headers if the backend is given another host or path than the client asked for.
    """

    __slots__ = (
        "_address",
        "_backend",
        "_balancing_key",
        "_chunked",
        "_complete_body",
        "_connection",
        "_cookie",
        "_framing",
        "_head",
        "_interim_count",
        "_keep_alive",
        "_operation",
        "_paused",
        "_pool",
        "_proxy",
        "_request_headers",
        "_response_buffer",
        "_response_started",
        "_reusable",
        "_rewriter",
        "_started_at",
        "_status",
        "_target",
        "_tried",
        "_upgrading",
        "_upstream",
        "_writer",
        "body",
    )

    def __init__(
        self,
        connection: HttpConnection,
        head: ParsedHead,
        proxy: Proxy,
        pool: Pool,
        request_headers: RequestHeaders,
        target: str,
        address: str,
        rewriter: HostRewriter | None = None,
    ) -> None:
        self._connection = connection
        self._head = head
        self._proxy = proxy
        self._pool = pool
        self._request_headers = request_headers
        self.body: RequestBody | None = None
        self._backend: Backend | None = None
        self._upstream: BackendConnection | None = None
        self._framing: Framing | None = None
        """The parser that finds the end of the response body, or None if the body ends when the connection closes."""
        self._response_buffer = b""
        self._cookie = b""
        self._status = 0
        self._interim_count = 0
        self._response_started = False
        self._upgrading = False
        self._chunked = False
        self._keep_alive = False
        self._reusable = False
        self._paused = False
        self._target = target
        self._address = address
        self._rewriter = rewriter
        self._balancing_key = b""
        self._tried: tuple[Backend, ...] = ()
        self._complete_body: bytes | None = b""
        """The request body, if all of it arrived with the headers."""
        self._operation: Deferred[Any] | None = None
        self._writer: ResponseWriter | None = None
        self._started_at = 0.0
        if head.length:
            self.body = RequestBody(head.length, pool.options.body_bytes_max, head.expects_continue, connection)

    # --- for the connection -----------------------------------------------------------------------------------------

    @property
    def awaits_response(self) -> bool:
        """Whether the whole request has arrived and its response has not begun. Always False for an upgrade."""
        return not self._status and not self._request_headers.upgrade and (self.body is None or self.body.is_complete)

    def start(self) -> None:
        """Start forwarding the request."""
        body = self.body
        if body is not None:
            if body.failure is not None:
                self._refuse(body.failure)
                return
            self._complete_body = body.read_nowait()
        if self._pool.needs_key:
            self._set_balancing_key()
        self._try_backend()

    def lost(self) -> None:
        """Release the backend after the client has disconnected."""
        self._release_backend(reusable=False)

    def timeout_s(self) -> float | None:
        """Return the timeout for the current phase of the request."""
        if self._upstream is None:
            return self._proxy.options.connect_s
        if self._response_started:
            return self._pool.options.silence_s
        if self._waits_for_client():
            return self._connection.factory.options.idle_s
        return self._pool.options.answer_s

    def expire(self) -> bool:
        """Handle a timeout. Return False if the client's connection must be aborted."""
        if self._response_started:
            return False
        if self._upstream is None:
            self._attempt_failed(
                f"no connection within {self._proxy.options.connect_s:g} s", BACKEND_TIMEOUT, may_retry=True
            )
        elif self._waits_for_client():
            self._refuse(SLOW)
        else:
            self._attempt_failed(
                f"no answer within {self._pool.options.answer_s:g} s", BACKEND_TIMEOUT, may_retry=False
            )
        return True

    def progressed(self) -> None:
        """Handle the arrival of more of the request body."""
        assert self.body is not None
        if self.body.failure is not None:
            self._refuse(self.body.failure)
        elif self._upstream is not None:
            self._connection.restart_timer()

    # --- the request ------------------------------------------------------------------------------------------------

    def _waits_for_client(self) -> bool:
        if self.body is None or self.body.is_complete:
            return False
        return self._writer is None or not self._writer.blocked

    def _set_balancing_key(self) -> None:
        options = self._pool.options
        headers = self._head.headers
        if options.policy == "cookie":
            self._balancing_key = cookie_of(headers, options.cookie.encode())
        elif options.hash_by == "path":
            self._balancing_key = self._head.path.encode("latin-1")
        else:
            name = options.hash_by.partition(":")[2].lower().encode()
            self._balancing_key = dict(headers).get(name) or self._address.encode()

    def _try_backend(self, refusal: HttpError = NO_BACKEND, fresh: bool = False) -> None:
        """Choose a backend and send it the request. ``fresh`` forces a new connection."""
        pool = self._pool
        backend = None
        if len(self._tried) < self._proxy.options.tries_max:
            backend = pool.choose(self._balancing_key, self._tried)
        if backend is None:
            self._refuse(refusal)
            return

        networks = backend.target.networks
        if networks is not None and not networks.admits(self._address):
            self._refuse(ADDRESS_DENIED)
            return

        # Each attempt is checked, because a retry may go to a backend with another password.
        guard = backend.target.guard
        denial = None if guard is None else guard.refusal_for(self._head.headers, self._address)
        if denial is not None:
            self._refuse(denial)
            return
        if guard is not None or pool.mixes_tunnels:
            # A browser sends a tunnel's password whichever backend is chosen, and even while the tunnel is away.
            self._request_headers = headers.without_basic_credentials(self._request_headers)

        self._backend = backend
        backend.active_requests += 1
        self._proxy.forwarded_requests.add(self)
        if backend.target.on_request is not None:
            self._started_at = self._proxy.clock.seconds()
        if pool.needs_key and pool.options.policy == "cookie":
            self._set_cookie(backend.sticky_id != self._balancing_key)

        if backend.idle and not fresh:
            self._send(backend.idle.pop())
            return
        upstream = BackendConnection(backend)
        self._connection.restart_timer()
        operation = self._operation = maybeDeferred(backend.target.connector.open, upstream, self._connection.client)
        operation.addBoth(self._opened, operation, upstream)

    def _opened(self, result: object, operation: Deferred[Any], upstream: BackendConnection) -> None:
        if operation is not self._operation:
            upstream.abort()  # cancelled
            return
        self._operation = None
        if isinstance(result, Failure):
            self._attempt_failed(result.getErrorMessage() or type(result.value).__name__, NO_ANSWER, may_retry=True)
        elif not upstream.usable:
            self._attempt_failed("it closed the connection at once", NO_ANSWER, may_retry=True)
        else:
            self._send(upstream)

    def _send(self, upstream: BackendConnection) -> None:
        head = self._head
        request_headers = self._request_headers
        complete_body = self._complete_body
        self._upstream = upstream
        upstream.user = self
        upstream.backend.requests += 1

        if not head.length:
            framing_headers = b"Content-Length: 0\r\n" if request_headers.has_content_length else b""
            if request_headers.upgrade and not head.is_http_10:
                self._upgrading = True
                framing_headers += b"Connection: upgrade\r\nUpgrade: %b\r\n" % request_headers.upgrade
        elif complete_body is None and head.length == CHUNKED:
            framing_headers = b"Transfer-Encoding: chunked\r\n"
        else:
            framing_headers = b"Content-Length: %d\r\n" % (head.length if complete_body is None else len(complete_body))

        request_line = f"{head.method} {self._target} HTTP/1.1\r\n".encode("latin-1")
        self._connection.restart_timer()
        upstream.transport.write(
            b"%b%bX-Request-Id: %b\r\n%b\r\n%b"
            % (
                request_line,
                request_headers.lines,
                request_headers.id or self._proxy.next_request_id(),
                framing_headers,
                complete_body or b"",
            )
        )
        if complete_body is None:
            self._stream_body(upstream)

    def _stream_body(self, upstream: BackendConnection) -> None:
        """Stream the request body to the backend, with backpressure."""
        assert self.body is not None
        connection = self._connection
        writer = self._writer = ResponseWriter(connection.factory.later, connection.restart_timer)
        upstream.transport.registerProducer(writer, True)
        sending = writer.send(upstream.transport.write, self.body.pieces(), None, self._head.length == CHUNKED)
        operation = self._operation = start_coroutine(sending)
        operation.addBoth(self._body_sent, operation)

    def _body_sent(self, result: object, operation: Deferred[None]) -> None:
        if operation is not self._operation:
            return  # cancelled
        self._operation = None
        if isinstance(result, Failure):
            if not isinstance(result.value, HttpError):
                result.raiseException()
            self._refuse(result.value)

    # --- the response -----------------------------------------------------------------------------------------------

    def unblocked(self) -> None:
        """Resume reading from the backend, now that the client accepts data again."""
        if self._paused and self._upstream is not None:
            self._paused = False
            self._upstream.transport.resumeProducing()

    def received(self, data: bytes) -> None:
        """Handle data from the backend."""
        try:
            if self._response_started:
                self._forward_response(b"", data)
            else:
                self._read_head(self._response_buffer + data if self._response_buffer else data)
        except (BadBackendResponse, BadFraming) as error:
            self._backend_failed(str(error), no_response=False)

    def closed(self, clean: bool) -> None:
        """Handle the end of the backend connection."""
        if self._response_started and self._framing is None and clean:
            if self._chunked:
                self._connection.write(LAST_CHUNK)
            self._release_backend(reusable=False)
            self._connection.finished(self._keep_alive)
        else:
            no_response = not (self._response_started or self._response_buffer or self._interim_count)
            self._backend_failed(
                f"it closed the connection before {'' if no_response else 'the end of '}its answer", no_response
            )

    def _set_cookie(self, enabled: bool) -> None:
        assert self._backend is not None
        name = self._pool.options.cookie.encode()
        secure = b"; Secure" if self._request_headers.secure else b""
        line = b"Set-Cookie: %b=%b; Path=/; HttpOnly; SameSite=Lax%b\r\n" % (name, self._backend.sticky_id, secure)
        self._cookie = line if enabled else b""

    def _can_keep_alive(self) -> bool:
        """Return whether the client's connection can be kept alive for another request."""
        body = self.body
        if body is not None and (not body.is_complete or body.failure is not None):
            body.expects_continue = False
            return False
        return self._head.keep_alive and not self._connection.factory.closing

    def _read_head(self, data: bytes) -> None:
        limit = self._proxy.options.answer_head_bytes_max
        while True:
            data = data.lstrip(b"\r\n")  # Some servers end the previous response with an extra empty line.
            empty_line = headers.RESPONSE_HEAD_END.search(data, 0, limit)
            if empty_line is None:
                if len(data) >= limit:
                    raise BadBackendResponse(f"its response headers exceed {limit} bytes (proxy.answer_head_bytes_max)")
                if not b"HTTP/".startswith(data[:5]):
                    raise BadBackendResponse(headers.NOT_HTTP)
                self._response_buffer = data
                return

            end = empty_line.end()
            response = headers.parse_response(data[:end])
            data = data[end:]
            if response.status >= 200:
                self._start_response(response, data)
                return
            if response.status == HTTPStatus.SWITCHING_PROTOCOLS:
                self._switch_protocols(response, data)
                return
            self._interim_count += 1
            if self._interim_count > INTERIM_MAX:
                raise BadBackendResponse(f"it sent more than {INTERIM_MAX} interim answers")

    def _start_response(self, response: ResponseHeaders, data: bytes) -> None:
        head = self._head
        length = response.length
        status = response.status
        is_bodiless = status == 204 or status == 304 or head.method == "HEAD"
        if response.framing_error and not is_bodiless:
            raise BadBackendResponse(response.framing_error)

        assert self._backend is not None
        self._backend.consecutive_failures = 0
        self._status = status
        self._reusable = response.keep_alive

        keep_alive = self._can_keep_alive()
        framing_headers = b"Content-Length: %d\r\n" % length if length >= 0 and status != 204 else b""
        if is_bodiless:
            self._framing = ContentLengthFraming(0)
        elif length >= 0:
            self._framing = ContentLengthFraming(length)
        else:
            self._framing = LenientChunkedFraming(self._forbid_reuse) if length == CHUNKED else None
            self._chunked = not head.is_http_10
            keep_alive = keep_alive and self._chunked
            framing_headers = b"Transfer-Encoding: chunked\r\n" if self._chunked else b""

        self._keep_alive = keep_alive
        if not keep_alive or head.is_http_10:
            framing_headers += b"Connection: keep-alive\r\n" if keep_alive else b"Connection: close\r\n"
        self._forward_response(b"%b%b%b\r\n" % (self._public_lines(response), self._cookie, framing_headers), data)

    def _public_lines(self, response: ResponseHeaders) -> bytes:
        """Return the status line and headers for the client."""
        assert self._backend is not None
        target = self._backend.target
        lines = response.lines
        if self._rewriter is not None:
            lines = self._rewriter.rewrite(lines, target.name)
        if target.guard is not None:
            # The service does not know of the password, and may allow a shared cache to serve everybody.
            lines = headers.forbid_shared_caching(lines)
        return lines

    def _forbid_reuse(self) -> None:
        self._reusable = False

    def _forward_response(self, start: bytes, data: bytes) -> None:
        """Write ``start`` to the client, followed by the response body bytes in ``data``.

        If ``data`` is malformed, raise ``BadFraming`` without writing anything.
        """
        connection = self._connection
        framing = self._framing
        upstream = self._upstream
        assert upstream is not None
        if framing is None:
            piece = data
            rest = b""
            done = False
        else:
            piece, rest = framing.split(data)
            done = framing.done

        if start:
            self._response_started = True
            self._pool.response_counts[self._status // 100] += 1
        if self._chunked:
            if piece:
                piece = encode_chunk(piece)
            if done:
                piece += LAST_CHUNK
        connection.write(start + piece)

        if done:
            self.unblocked()
            self._release_backend(self._reusable and not rest)
            connection.finished(self._keep_alive)
            return
        connection.restart_timer()
        if connection.writer.blocked and not self._paused:
            self._paused = True
            upstream.transport.pauseProducing()

    def _switch_protocols(self, response: ResponseHeaders, early_data: bytes) -> None:
        """Splice the two connections together after a protocol upgrade."""
        if not self._upgrading or response.upgrade.lower() != self._request_headers.upgrade.lower():
            raise BadBackendResponse("it switched to a protocol that the client did not request")

        lines = self._public_lines(response)
        self._status = response.status
        self._pool.response_counts[1] += 1
        upstream = self._release_backend(reusable=False)
        assert upstream is not None
        backend = upstream.backend
        proxy = self._proxy
        backend.consecutive_failures = 0
        backend.active_requests += 1

        def take_over(transport: Any, data: bytes, lost: Callable[[], None]) -> None:
            def ended() -> None:
                backend.active_requests -= 1
                lost()

            proxy.pass_on(transport, Splice(upstream, proxy.wheel, self._pool.options.silence_s, ended), data)

        upgrade = b"Connection: upgrade\r\nUpgrade: %b\r\n\r\n" % response.upgrade
        self._connection.write(lines + self._cookie + upgrade + early_data)
        self._connection.hand_over(take_over)

    # --- completion -------------------------------------------------------------------------------------------------

    def _backend_failed(self, reason: str, no_response: bool) -> None:
        upstream = self._upstream
        backend = self._backend
        assert upstream is not None and backend is not None
        if not (no_response and upstream.is_reused):
            self._attempt_failed(reason, NO_ANSWER, may_retry=False)
        elif self._complete_body is not None and self._head.method in IDEMPOTENT:
            self._release_backend(reusable=False, report=False)
            self._try_backend(NO_ANSWER, fresh=True)
        else:
            self._refuse(NO_ANSWER)

    def _attempt_failed(self, reason: str, refusal: HttpError, may_retry: bool) -> None:
        backend = self._backend
        assert backend is not None
        self._pool.record_failure(backend, reason)
        if may_retry:
            self._tried += (backend,)
            self._release_backend(reusable=False, report=False)
            self._try_backend(refusal)
        else:
            self._refuse(refusal)

    def _can_move_with_tunnel(self) -> bool:
        """Return whether the request is for a draining node's tunnel, and can safely be repeated on another node."""
        may_have_had_effect = self._upstream is not None and self._head.method not in IDEMPOTENT
        if may_have_had_effect or not self._pool.name.startswith(TUNNEL):
            return False
        return self._proxy.has_withdrawn_route(host_of(self._request_headers.host))

    def _refuse(self, refused: HttpError) -> None:
        connection = self._connection
        if self._response_started:
            self._release_backend(reusable=False)
            connection.abort()  # signals to the client that the response is truncated
            return

        if refused in (NO_ANSWER, NO_BACKEND) and self._can_move_with_tunnel():
            refused = DRAINING
        self._status = refused.status
        self._pool.response_counts[refused.status // 100] += 1
        self._release_backend(reusable=False)

        # Only a new connection can reach the node on which a tunnel reopens.
        keep_alive = self._can_keep_alive() and refused is not DRAINING
        response = render_plain_error(refused)
        assert isinstance(response.body, bytes)
        if not keep_alive:
            connection_header = b"close"
        elif self._head.is_http_10:
            connection_header = b"keep-alive"
        else:
            connection_header = b""
        response_head = encode_response_head(
            response.status, response.headers, b"Content-Length: %d\r\n" % len(response.body), connection_header
        )
        connection.write(response_head if self._head.method == "HEAD" else response_head + response.body)
        connection.finished(keep_alive)

    def _release_backend(self, reusable: bool, report: bool = True) -> BackendConnection | None:
        upstream = self._upstream
        backend = self._backend
        operation = self._operation
        self._upstream = self._backend = self._operation = None
        if backend is None:
            return None
        backend.active_requests -= 1
        self._proxy.forwarded_requests.discard(self)
        if operation is not None:
            operation.cancel()

        if self._writer is not None and upstream is not None:
            self._writer.detach()
            self._writer = None
            if upstream.usable:
                upstream.transport.unregisterProducer()
        if upstream is not None and self._status != HTTPStatus.SWITCHING_PROTOCOLS:
            if reusable and operation is None:
                backend.add_idle(upstream, self._proxy.now, self._proxy.options.idle_connections_max)
            else:
                upstream.abort()

        if report and backend.target.on_request is not None:
            seconds = self._proxy.clock.seconds() - self._started_at
            backend.target.on_request(self._head.method, self._target, self._status, seconds, self._address)
        return upstream
