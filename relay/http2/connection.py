"""The HTTP/2 server connection, built on ``h2``. It dispatches gRPC calls and enforces flow control and limits.

    dataReceived ─▶ h2 ─▶ events ─▶ GrpcCall ─▶ receiver        all resulting output is sent in one write
    GrpcCall.write ─▶ pump ─▶ h2                                as far as the windows and the transport allow

This module adds limits that h2 lacks. A client can waste the server's time with pings, settings, window updates and
stream resets, so these frames are counted. If a client sends too many of them in proportion to the responses and data
that it receives, the connection is closed. Reading pauses while the transport is blocked, so that the replies to such
frames cannot accumulate.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from h2 import events
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import ProtocolError, StreamClosedError
from hyperframe.frame import GoAwayFrame
from twisted.internet.error import ConnectionDone
from twisted.internet.interfaces import IProtocol
from twisted.internet.protocol import Protocol
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.http._cached_headers import select_cached_headers
from relay.http.message import Headers, HttpPeer, ParsedHead
from relay.http.request import HeadCache, Request
from relay.http2 import status
from relay.http2.call import GrpcCall, timeout_s
from relay.http2.flow_control import SendScheduler
from relay.http2.h2_tuning import WINDOW_BYTES, FrameSizeGuard, Http2Options, create_h2_connection, initiate_connection
from relay.http2.methods import BODY_S
from relay.util.timer_wheel import TimerEntry, TimerWheel

log = Logger()

PIECE_BYTES: Final = 16_384
CHECK_INTERVAL_S: Final = 10.0
"""The interval of the periodic check for idle connections and stalled calls."""
GRPC: Final = b"application/grpc"
TIMEOUT: Final = b"grpc-timeout"
PING: Final = b"sessions"
BODIES_BYTES_MAX: Final = 8_388_608
"""The limit on the bytes buffered for a connection's incomplete requests.

Requests are buffered before authentication, so without this limit a client could make the node hold a maximum-size
request for every call. Data that fits in a request's initial flow-control window does not count towards the limit.
"""

ReceiverFactory = Callable[[GrpcCall], Any]
"""A function that returns the ``IProtocol`` for a call, or raises ``status.GrpcError``.

Its return type is ``Any`` because mypy does not understand zope interfaces.
"""


@implementer(IProtocol)
class Http2Connection(TimerEntry):
    """Serves the gRPC calls on one HTTP/2 connection.

    Args:
        receiver_factory: Returns the receiver for each new call.
        lost: Called when the connection closes.
    """

    __slots__ = (
        "_bodies",
        "_calls",
        "_client",
        "_closing",
        "_flow",
        "_frame_size_guard",
        "_h2",
        "_has_freed_body_bytes",
        "_head_cache",
        "_idle_checks",
        "_is_draining",
        "_is_receiving",
        "_on_lost",
        "_options",
        "_receiver_factory",
        "_transport",
        "_unread",
        "wheel",
    )

    def __init__(
        self,
        receiver_factory: ReceiverFactory,
        client: HttpPeer,
        options: Http2Options,
        wheel: TimerWheel,
        lost: Callable[[], None],
    ) -> None:
        super().__init__()
        self._receiver_factory = receiver_factory
        self._client = client
        self._options = options
        self._on_lost = lost
        self.wheel = wheel
        self._transport: Any = None
        self._calls: dict[int, GrpcCall] = {}
        self._unread = 0
        self._bodies: dict[GrpcCall, int] = {}
        """For each incomplete request, oldest first, the number of bytes it may send beyond its initial window."""
        self._has_freed_body_bytes = False
        self._is_receiving = self._closing = self._is_draining = False
        self._idle_checks = 0
        self._head_cache: HeadCache | None = None
        self._frame_size_guard = FrameSizeGuard()
        self._h2 = create_h2_connection(options)
        self._flow = SendScheduler(self._h2, self._response_complete, self._flush)

    # --- for calls ------------------------------------------------------------------------------------------------

    def send_output(self, call: GrpcCall) -> None:
        """Send as much of the call's output as flow control allows. Once all of it is sent, send the trailers."""
        if not self._closing:
            self._flow.send(call)
            self._flush()

    def reopen_window(self, call: GrpcCall) -> None:
        """Let the client send more request data by reopening its window, unless too much is already buffered."""
        size = call.unread
        if size <= WINDOW_BYTES // 2 or call.has_request_ended or call.closed or self._closing:
            return
        if call.long_lived or _reserve_body_bytes(self._bodies, call, size):
            call.unread = 0
            self._h2.increment_flow_control_window(size, call.stream_id)
            self._flush()

    def reset(self, call: GrpcCall, code: int) -> None:
        """End ``call`` at once."""
        if not self._closing:
            self._reset_stream(call.stream_id, code)
        self._remove_call(call)
        call.lost()
        self._flush()

    def close_gracefully(self) -> None:
        """Stop accepting calls, and close the connection after the last one ends."""
        if self._closing or self._is_draining:
            return
        if not self._calls:
            self._close()
            return

        self._is_draining = True
        self._flush()
        # Bypass h2, which would refuse to send anything after a GOAWAY.
        assert self._transport is not None
        self._transport.write(GoAwayFrame(0, self._h2.highest_inbound_stream_id).serialize())

    # --- inside ---------------------------------------------------------------------------------------------------

    def _reset_stream(self, number: int, code: int) -> None:
        """Reset a stream, unless it is already closed.

        h2 processes incoming frames in batches, so a frame that has not been handled here yet may have closed the
        stream.
        """
        with suppress(StreamClosedError):
            self._h2.reset_stream(number, code)

    def _response_complete(self, call: GrpcCall) -> None:
        """Finish a call whose response is complete. If the client is still sending, tell it to stop."""
        if not call.has_request_ended:
            self._reset_stream(call.stream_id, ErrorCodes.NO_ERROR)
        self._remove_call(call)
        call.lost(clean=True)

    def _remove_call(self, call: GrpcCall) -> None:
        self._calls.pop(call.stream_id, None)
        self._flow.waiting.pop(call, None)
        if self._bodies.pop(call, None) is not None:
            self._has_freed_body_bytes = True
        if self._is_draining and not self._calls:
            self.wheel.call_later(0.0, self._close)  # After the call's trailers have been written.

    def _flush(self) -> None:
        """Write h2's pending output. While input is being processed, this is deferred until the end."""
        if self._is_receiving or self._transport is None:
            return
        if self._has_freed_body_bytes and not self._closing:
            self._has_freed_body_bytes = False
            for call in list(self._bodies):
                self.reopen_window(call)

        data = self._h2.data_to_send()
        if data:
            self._transport.write(data)

    def _close(self, code: int = ErrorCodes.NO_ERROR, reason: str = "") -> None:
        """Send GOAWAY with a reason, and close the connection."""
        if self._transport is None or self._closing:
            return
        self._closing = True
        self._is_receiving = False
        with suppress(ProtocolError):  # h2 may have sent GOAWAY already.
            self._h2.close_connection(code, reason.encode() or None)
        self._flush()
        self._transport.unregisterProducer()
        self._transport.loseConnection()

    # --- incoming events ------------------------------------------------------------------------------------------

    def _handle_events(self, batch: list[events.Event]) -> None:
        """Handle a batch of h2 events, starting with the stream resets.

        h2 processes all the frames in a batch before it returns their events. As a result, h2 rejects any output on a
        stream that was reset, even in response to an event that came before the reset. Handling the resets first avoids
        producing such output.
        """
        reset_stream_ids: set[int] = set()
        reset_calls: list[GrpcCall] = []
        has_goaway = False
        for event in batch:
            if type(event) is events.StreamReset:
                reset_stream_ids.add(event.stream_id)
                self._flow.idle_frames += 1
                call = self._calls.get(event.stream_id)
                if call is not None:
                    self._remove_call(call)
                    call.closed = True  # The end of one call may make the node write to another.
                    reset_calls.append(call)
            elif type(event) is events.ConnectionTerminated:
                has_goaway = True
                if event.error_code != ErrorCodes.NO_ERROR:
                    self._close()

        for call in reset_calls:
            call.lost(clean=True)
        if self._closing:
            return

        for event in batch:
            handle = self._HANDLERS.get(type(event))
            if handle is None:
                self._flow.idle_frames += 1
            elif (
                not reset_stream_ids
                or getattr(event, "stream_id", 0) not in reset_stream_ids
                or type(event) is events.DataReceived
            ):
                handle(self, event)

        # A GOAWAY without an error only announces that no more calls follow (RFC 9113 section 6.8).
        if has_goaway:
            self._is_draining = True
            if not self._calls:
                self._close()

    def _start_call(self, event: events.RequestReceived) -> None:
        if self._is_draining or len(self._calls) >= self._options.calls_max:
            self._flow.idle_frames += 1
            self._reset_stream(event.stream_id, ErrorCodes.REFUSED_STREAM)
            return

        request = _build_request(event.headers, self._client, self._head_cache)
        self._head_cache = request.head_cache
        call = GrpcCall(self, event.stream_id, request)
        self._calls[call.stream_id] = call
        if not (request.get(b"content-type") or b"").startswith(GRPC) or request.method != "POST":
            call.receiver = _NotGrpc(self, self._h2, call)
            call.set_timeout(BODY_S)
            return

        try:
            timeout = request.get(TIMEOUT)
            if timeout is not None:
                call.timeout_s = timeout_s(timeout)
            receiver = self._receiver_factory(call)
        except status.GrpcError as error:
            call.finish(error.code, error.message, error.trailers)
            return
        call.receiver = receiver
        receiver.makeConnection(call)

    def _handle_data(self, event: events.DataReceived) -> None:
        size = event.flow_controlled_length
        self._unread += size
        if self._unread > WINDOW_BYTES // 2:
            self._h2.increment_flow_control_window(self._unread)
            self._unread = 0

        if not event.data and event.stream_ended is None:
            self._flow.idle_frames += 1
        call = self._calls.get(event.stream_id)
        if call is not None:
            call.received(event.data, size)

    def _handle_window_update(self, event: events.WindowUpdated | events.RemoteSettingsChanged) -> None:
        """Resume sending after the window of one call, or of the connection, has grown."""
        self._flow.idle_frames += 1
        stream_id = getattr(event, "stream_id", 0)
        if not stream_id:
            self._flow.send_waiting()
            return

        call = self._calls.get(stream_id)
        if call is not None and call in self._flow.waiting:
            self._flow.send(call)

    def _report_alive(self, event: events.PingAckReceived) -> None:
        """Tell the long-lived calls that the client has answered a ping, and is therefore alive."""
        self._flow.idle_frames += 1  # The acknowledgement may be unsolicited.
        for call in list(self._calls.values()):
            if call.long_lived:
                call.receiver.note_activity()

    def _handle_request_end(self, event: events.StreamEnded) -> None:
        call = self._calls.get(event.stream_id)
        if call is not None:
            call.complete()

    _HANDLERS: Final[dict[type, Callable[[Any, Any], None]]] = {
        events.RequestReceived: _start_call,
        events.DataReceived: _handle_data,
        events.StreamEnded: _handle_request_end,
        events.WindowUpdated: _handle_window_update,
        events.RemoteSettingsChanged: _handle_window_update,
        events.PingAckReceived: _report_alive,
    }

    # --- IProtocol ------------------------------------------------------------------------------------------------

    def makeConnection(self, transport: Any) -> None:
        self._transport = self._flow.transport = transport
        self.connectionMade()

    def connectionMade(self) -> None:
        """Send the server's settings and start the periodic check."""
        self._transport.registerProducer(self._flow, True)
        initiate_connection(self._h2)
        if self._options.calls_max > 1:
            self._h2.increment_flow_control_window((self._options.calls_max - 1) * WINDOW_BYTES)
        self._flush()
        self.wheel.add(self, CHECK_INTERVAL_S)

    def dataReceived(self, data: bytes) -> None:
        """Process incoming frames, and then send all resulting output in one write."""
        if self._closing:
            return

        self._is_receiving = True
        try:
            self._frame_size_guard.check(data)
            for offset in range(0, len(data), PIECE_BYTES):
                piece = data[offset : offset + PIECE_BYTES] if len(data) > PIECE_BYTES else data
                self._handle_events(self._h2.receive_data(piece))
                if self._flow.idle_frames > self._options.idle_frames_max:
                    self._close(ErrorCodes.ENHANCE_YOUR_CALM, "too many frames without a request or data")
                    return
                if self._closing or self._transport is None:
                    return
        except ProtocolError as error:
            log.debug("{host!r} broke HTTP/2: {error}", host=self._client.host, error=str(error))
            self._close(ErrorCodes.PROTOCOL_ERROR, str(error))
        except Exception:  # noqa: BLE001 - logged; a bug must not propagate to the reactor
            log.failure("unexpected error on an HTTP/2 connection from {host!r}", host=self._client.host)
            if self._transport is not None:
                self._transport.abortConnection()
        finally:
            self._is_receiving = False
        self._flush()

    def connectionLost(self, reason: Failure) -> None:
        """End all calls."""
        self._closing = True
        self._transport = self._flow.transport = None
        self.cancel()
        calls = self._calls
        self._calls = {}
        self._flow.waiting.clear()
        self._bodies.clear()

        clean = reason.check(ConnectionDone) is not None
        for call in calls.values():
            call.lost(clean)
        lost = self._on_lost
        self._on_lost = _noop
        lost()

    # --- TimerEntry -----------------------------------------------------------------------------------------------

    def expire(self) -> None:
        """Run the periodic check: close an idle connection, cancel stalled calls, and ping the client."""
        if self._closing:
            self._transport.abortConnection()  # The client is not reading our GOAWAY.
            return

        self._flow.idle_frames = 0
        self._head_cache = None  # The trusted proxies may have changed.
        idle_checks_max = max(1, round(self._options.idle_s / CHECK_INTERVAL_S))
        if self._flow.blocked or not self._calls:
            self._idle_checks += 1
            if self._idle_checks >= idle_checks_max:
                if self._flow.blocked:
                    self._transport.abortConnection()
                else:
                    self.wheel.add(self, CHECK_INTERVAL_S)  # A dead client would never complete the TLS shutdown.
                    self._close()
                return
        else:
            self._idle_checks = 0

        for call in list(self._flow.waiting):
            if call.has_progressed or call.long_lived:
                call.has_progressed = False
            else:
                self.reset(call, ErrorCodes.CANCEL)

        if self._calls:  # Otherwise the loss of a receive-only client would go unnoticed.
            self._h2.ping(PING)
            self._flush()
        self.wheel.add(self, CHECK_INTERVAL_S)


class _NotGrpc(Protocol):
    """Discards a request that is not gRPC, and then rejects it with a hint to use HTTP/1.1."""

    def __init__(self, connection: Http2Connection, engine: H2Connection, call: GrpcCall) -> None:
        self._connection = connection
        self._engine = engine
        self._call = call

    def readConnectionLost(self) -> None:
        """Send the response. Its body is subject to flow control like that of any call."""
        call = self._call
        self._engine.send_headers(
            call.stream_id, [(b":status", b"415"), (b"content-type", b"text/plain; charset=utf-8")]
        )
        if call.request.method != "HEAD":
            call.pending_output += b"HTTP/2 is for gRPC here; for pages and the HTTP API use HTTP/1.1\n"
        call.receiver = None
        call.headers_sent = True
        call.final_trailers = []
        self._connection.send_output(call)


def _build_request(headers: Headers, client: HttpPeer, cache: HeadCache | None) -> Request:
    """Build a ``Request``, with ``:authority`` as its Host header.

    ``cache`` holds values derived from the previous request's headers. It is reused if the headers on which they
    depend are the same.
    """
    method = path = authority = b""
    regular_headers: Headers = []
    for name, value in headers:
        if name[:1] != b":":
            regular_headers.append((name, value))
        elif name == b":path":
            path = value
        elif name == b":method":
            method = value
        elif name == b":authority":
            authority = value
    if authority:
        regular_headers = [(b"host", authority), *(header for header in regular_headers if header[0] != b"host")]
    target = path.decode("latin-1")

    cacheable = select_cached_headers(regular_headers)
    if cache is None or cache.headers != cacheable:
        cache = HeadCache(cacheable, None)

    head = ParsedHead(
        method.decode("latin-1"),
        target,
        target,
        query="",
        headers=regular_headers,
        length=0,
        is_http_10=False,
        keep_alive=True,
        expects_continue=False,
    )
    return Request(head, client, cache)


def _noop() -> None:
    """Do nothing. Replaces the callback once it has been called."""


def _reserve_body_bytes(bodies: dict[GrpcCall, int], call: GrpcCall, size: int) -> bool:
    """Reserve ``size`` more bytes for a request, and return False if that would exceed the limit.

    The oldest request is exempt from the limit. Otherwise, incomplete requests could use up the whole limit, and none
    of them could ever finish.
    """
    reserved = bodies.setdefault(call, 0)
    if next(iter(bodies)) is not call and sum(bodies.values()) + size > BODIES_BYTES_MAX:
        return False
    bodies[call] = reserved + size
    return True
