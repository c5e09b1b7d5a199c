"""Streaming HTTP responses that the core treats as client connections, each with a full session.

The connection's input is the request and any follow-up requests. Its output is the response body. An HTTP client is
therefore limited, monitored and shown to operators in the same way as any other client. The response has no
Content-Length and ends when the connection closes, which also works with HTTP/1.0 clients and proxies.

``streaming_response`` starts a streaming response. ``long_poll`` buffers the output and returns it as an ordinary
response, so the HTTP server can reuse the connection. ``upgrade_to_websocket`` turns a request into a WebSocket after
its route has checked it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectionDone
from twisted.python.failure import Failure

from relay.core.sessions.send_buffer import CONTROL
from relay.dialects.registry import DialectSpec
from relay.http import origin
from relay.http.message import TAKEN_OVER, Headers, HttpError, Response
from relay.http.request import Request
from relay.http.response_writer import encode_response_head
from relay.protocols.dialect_output import StreamOutput
from relay.protocols.disabled_protocols import report_stripped_upgrade
from relay.protocols.http.event_stream import EventStreamProtocol
from relay.protocols.http.server import ListenerHttpPeer
from relay.protocols.listener_context import PendingConnection, switch_protocol
from relay.protocols.peer import Peer
from relay.protocols.stream import DialectStreamProtocol
from relay.protocols.websocket import build_websocket
from relay.protocols.websocket_admission import resolve_client_address
from relay.wire import kinds, upgrade
from relay.wire.handshake import Goodbye, write

if TYPE_CHECKING:
    from relay.core.sessions.send_buffer import SendBuffer
    from relay.dialects.base import DialectProtocol, SharedEncoding
    from relay.dialects.http_streaming import HttpStreamProtocol

PREFLIGHT_S: Final = b"7200"
"""How long browsers may cache a CORS preflight response."""


class HttpStreamWriter(StreamOutput):
    """Writes each frame of a protocol adapter (dialect) as an event or a line of the response."""

    __slots__ = ("call_soon", "protocol")

    adapter: HttpStreamProtocol

    def __init__(
        self, adapter: DialectProtocol, outbox: SendBuffer, call_soon: Callable[[Callable[[], object]], object]
    ) -> None:
        super().__init__(adapter, outbox)
        self.protocol: HttpStreamConnection | None = None
        self.call_soon = call_soon

    def transport_lost(self) -> None:
        super().transport_lost()
        self.protocol = None

    def framed(self, frame: bytes) -> bytes:
        adapter = self.adapter
        return adapter.frame_prefix + frame + adapter.frame_suffix if frame else b""

    def write(self, head: bytes, body: bytes = b"", key: str | None = None, flags: int = 0) -> None:
        frame = head + body
        if self.adapter.frame_prefix or self.adapter.frame_suffix:
            frame = self.framed(frame)
        if self._write_direct is None or self.outbox.paused:
            self.outbox.send(frame, key, flags)
        else:
            self._write_direct(frame)

    def ping(self) -> None:
        """Send a keepalive. The client cannot reply, so it is considered alive as long as writes succeed."""
        if self.adapter.heartbeat:
            self.outbox.send(self.adapter.heartbeat, None, CONTROL)
        if self.protocol is not None and self.protocol.connection is not None:
            self.protocol.connection.heard = True

    def feed(self, data: bytes) -> None:
        """Feed data from a follow-up request to the connection in the next reactor iteration."""
        if self.protocol is not None:
            self.call_soon(partial(self.protocol.client_sent, data))

    def leave(self) -> None:
        """End the session normally in the next reactor iteration."""
        if self.protocol is not None:
            self.call_soon(partial(self.protocol.receive, write(kinds.GOODBYE, Goodbye(kinds.NORMAL))))


class EventStreamWriter(HttpStreamWriter):
    """The output of ``/events``, which also writes the shared frames of events from a history."""

    __slots__ = ()

    adapter: EventStreamProtocol

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        if self.outbox.paused:
            frame = None
        elif shared.name:
            frame = shared.frames.get(self._ready.get(shared.name))  # type: ignore[arg-type]  # None is never a key
        else:
            frame = self.adapter.advance_if_next(shared)  # type: ignore[arg-type]  # the adapter has encoded it

        if frame is None:
            super().send(shared, key, flags)
        elif self._write_direct is None:
            self.outbox.send(frame)
        else:
            self._write_direct(frame)


class HttpStreamPeer(Peer):
    """A peer whose output is a streaming HTTP response."""

    __slots__ = ("clock",)

    machine: HttpStreamProtocol

    def __init__(self, pending: PendingConnection, transport: Any, adapter: HttpStreamProtocol) -> None:
        self.clock = pending.listener_context.clock
        super().__init__(pending, transport, "https" if pending.secure else "http", adapter)

    def build_output(self, adapter: DialectProtocol, whole: bool) -> StreamOutput:
        writer_class = EventStreamWriter if isinstance(adapter, EventStreamProtocol) else HttpStreamWriter
        return writer_class(adapter, self.outbox, partial(self.clock.callLater, 0))

    def last_frame(self, reason: int, text: str) -> bytes:
        """Return the bytes with which the protocol adapter ends the response."""
        return self.machine.closing_bytes(reason, text)


class HttpStreamConnection(DialectStreamProtocol):
    """The connection of a client that reads a streaming response."""

    __slots__ = ()

    peer: HttpStreamPeer

    def __init__(self, pending: PendingConnection, transport: Any, adapter: HttpStreamProtocol) -> None:
        super().__init__(pending.listener_context, HttpStreamPeer(pending, transport, adapter), adapter)
        self.enable_turns(is_divisible=False)

    def connectionMade(self) -> None:
        head = self.peer.machine.head
        if head:
            self.transport.write(head)
        super().connectionMade()
        writer = self.peer.machine.line
        assert isinstance(writer, HttpStreamWriter)
        writer.protocol = self

    def client_sent(self, data: bytes) -> None:
        """Handle data that the client sent in a request."""
        if self.connection is None or self.peer.ended:
            return
        if self.turn.is_interrupted:
            self.turn.take_input(self, data, self.client_sent)
        else:
            super().dataReceived(data)

    def dataReceived(self, data: bytes) -> None:
        """Discard data that follows the request."""
        self.peer.discard(data)


def encode_stream_head(content_type: bytes, headers: Headers) -> bytes:
    """Encode the headers of a streaming response, telling proxies not to cache or buffer it."""
    fields = [(b"Content-Type", content_type), (b"Cache-Control", b"no-store"), (b"X-Accel-Buffering", b"no")]
    return encode_response_head(200, [*fields, *headers], b"", b"close")


def pending_connection_of(request: Request) -> PendingConnection:
    """Return the listener's information about the request's connection."""
    client = request.client
    assert isinstance(client, ListenerHttpPeer)
    return client.pending


def _assign_connection_to_client(request: Request) -> PendingConnection:
    """Make the request's connection belong to its client, or raise ``HttpError`` if that client is not admitted."""
    pending = pending_connection_of(request)
    host = pending.host
    counted_host = pending.counted_host
    was_local = pending.local
    denial = resolve_client_address(pending, request.headers)
    if denial is None:
        return pending

    # The proxy keeps this connection, and will send other clients' requests on it.
    pending.count_under(counted_host)
    pending.host = host
    pending.local = was_local
    raise HttpError(*denial)


def streaming_response(request: Request, adapter: HttpStreamProtocol, data: bytes = b"") -> Response:
    """Start a streaming response that carries the output of ``adapter``.

    ``data`` is the adapter's first input. May raise ``HttpError``.
    """
    pending = _assign_connection_to_client(request)

    def take_over(transport: Any, unread: bytes, lost: Callable[[], None]) -> None:
        # The stream releases the connection count itself, so ``lost`` is not called.
        protocol = HttpStreamConnection(pending, transport, adapter)
        switch_protocol(transport, protocol)
        protocol.client_sent(data)

    return Response(status=TAKEN_OVER, tunnel=take_over)


def upgrade_to_websocket(request: Request, adapter: DialectProtocol) -> Response:
    """Upgrade the request to a WebSocket (RFC 6455 section 4.2) that ``adapter`` serves.

    No subprotocol or extension is negotiated.

    Raises:
        HttpError: If the request is not a valid upgrade or the client is not admitted.
    """
    key = request.all(b"sec-websocket-key").decode("latin-1")
    if (
        request.method != "GET"
        or b"websocket" not in request.all(b"upgrade").lower()
        or not upgrade.is_key(key)
        or request.all(b"sec-websocket-version") != b"13"
    ):
        if key and not request.all(b"upgrade"):
            report_stripped_upgrade(pending_connection_of(request).listener_context, request.caller.address)
        required_headers = [(b"Upgrade", b"websocket"), (b"Sec-WebSocket-Version", b"13")]
        raise HttpError(HTTPStatus.UPGRADE_REQUIRED, "this path accepts WebSocket connections only", required_headers)

    pending = _assign_connection_to_client(request)

    def take_over(transport: Any, unread: bytes, lost: Callable[[], None]) -> None:
        # The WebSocket releases the connection count itself, so ``lost`` is not called.
        transport.write(
            upgrade.response(
                upgrade.Request(request.path, host="", origin="", protocols=[], key=key, deflate=False), ""
            )
        )
        spec = DialectSpec(name=adapter.name, protocol=adapter.name, text=adapter.text, messages=lambda _: adapter)
        switch_protocol(transport, build_websocket(pending, transport, spec), unread)

    return Response(status=TAKEN_OVER, tunnel=take_over)


class BufferingTransport:
    """A transport that buffers the output of a long poll. It calls ``on_output`` after each write and on closing."""

    def __init__(self, on_output: Callable[[], None]) -> None:
        self._on_output = on_output
        self.written: list[bytes] = []

    def write(self, data: bytes) -> None:
        """Buffer ``data``."""
        self.written.append(data)
        self._on_output()

    def loseConnection(self) -> None:
        """End the poll, because the core has closed the connection."""
        self._on_output()

    abortConnection = loseConnection

    def registerProducer(self, producer: object, streaming: bool) -> None:
        """Do nothing, because writes never block."""

    def unregisterProducer(self) -> None:
        """Do nothing, because producers are never registered."""

    def pauseProducing(self) -> None:
        """Do nothing, because there is no input."""

    def resumeProducing(self) -> None:
        """Do nothing, because there is no input."""


async def long_poll(request: Request, adapter: HttpStreamProtocol, wait_s: float) -> bytes:
    """Wait until ``adapter`` writes something, and return that output.

    Returns:
        All bytes written in the same reactor iteration as the first write, or ``b""`` if nothing was written within
        ``wait_s``.

    Raises:
        HttpError: If a client behind a proxy has too many connections.
    """
    client = request.client
    caller = request.caller
    listener_context = pending_connection_of(request).listener_context
    is_behind_proxy = caller.address != pending_connection_of(request).host
    if is_behind_proxy and listener_context.is_at_address_limit(caller.address):
        text = f"{caller.address} has reached its connection limit (limits.connections_per_address_max)"
        raise HttpError(HTTPStatus.TOO_MANY_REQUESTS, text)

    # Track this request separately, because a proxy may reuse the connection for another client.
    pending = PendingConnection(
        listener_context, client.address, caller.address, secure=client.secure, certificate=client.certificate
    )
    pending.local = caller.local
    pending.store_headers(request.headers)
    listener_context.add_connection(pending.host)
    ready: Deferred[None] = Deferred()

    def fire() -> None:
        if not ready.called:
            ready.callback(None)

    def on_output() -> None:
        # Defer this, because the core may be in the middle of a delivery.
        listener_context.clock.callLater(0, fire)

    transport = BufferingTransport(on_output)
    protocol = HttpStreamConnection(pending, transport, adapter)
    timeout = listener_context.wheel.call_later(wait_s, on_output)
    try:
        protocol.makeConnection(transport)
        protocol.client_sent(b"")
        await ready
        protocol.peer.outbox.flush()  # the dialect already considers these bytes sent
    finally:
        timeout.cancel()
        protocol.connectionLost(Failure(ConnectionDone()))
    return b"".join(transport.written)


# --- pages of other sites -------------------------------------------------------------------------------------------


def checked_cors_headers(request: Request) -> Headers:
    """Return the CORS headers for a request. Raise ``HttpError`` if its origin is not in ``websocket.origins``."""
    page_origin = request.all(b"origin").decode("latin-1")
    if not page_origin:
        return []

    pending = pending_connection_of(request)
    listener_context = pending.listener_context
    if not origin.allows(
        listener_context.listener.websocket.origins, page_origin, request.all(b"host").decode("latin-1")
    ):
        text = origin.describe_rejection(page_origin)
        if listener_context.on_refused is not None:
            listener_context.on_refused(pending.host, page_origin, text)
        raise HttpError(HTTPStatus.FORBIDDEN, text)

    return [
        (b"Access-Control-Allow-Origin", page_origin.encode("latin-1")),
        (b"Access-Control-Allow-Credentials", b"true"),
        (b"Vary", b"Origin"),
    ]


async def preflight(request: Request) -> Response:
    """Respond to a CORS preflight request."""
    requested_headers = request.all(b"access-control-request-headers")
    headers = [
        *checked_cors_headers(request),
        (b"Access-Control-Allow-Methods", b"GET, POST"),
        (b"Access-Control-Max-Age", PREFLIGHT_S),
    ]
    if requested_headers:
        headers.append((b"Access-Control-Allow-Headers", requested_headers))
    return Response(status=HTTPStatus.NO_CONTENT, headers=headers)
