"""Forwards calls as unary gRPC calls. The body is the request message, which relay does not parse.

An *instance* is one server of an external gRPC service. Each instance gets one HTTP/2 connection, implemented with the
h2 library because grpcio would need its own event loop. A call can safely be retried if the instance refuses its
stream, or sends a GOAWAY frame whose last stream ID is lower than the call's. In both cases, the call was not processed
(RFC 9113, section 8.7).

Source: https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Final
from urllib.parse import unquote

import attrs
from h2 import events
from h2.config import H2Configuration
from h2.connection import ConnectionInputs, H2Connection, H2ConnectionStateMachine
from h2.errors import ErrorCodes
from h2.exceptions import H2Error, StreamClosedError
from twisted.internet import defer
from twisted.internet.defer import Deferred
from twisted.internet.protocol import connectionDone
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from relay import errors
from relay.bridges.services.connections import InstanceConnection, MultiplexingClient
from relay.bridges.services.grpc_headers import LongHeadersBuffer, ShorteningDecoder
from relay.bridges.services.provider import InstanceUnreachable
from relay.http2 import status
from relay.util.backoff import Backoff
from relay.wire import kinds
from relay.wire.grpc_lengths import PREFIX, add_length_prefix, pop_messages
from relay.wire.message import Message

SERVING: Final = b"\x08\x01"
"""An encoded ``grpc.health.v1.HealthCheckResponse`` with the status SERVING."""
STREAM_ID_MAX: Final = 2**30
"""The stream ID after which a connection is not used for new calls. It is half of the protocol's maximum."""
RETRY_S: Final = 0.01
"""Initial delay before retrying an unprocessed call. It doubles each time, within the call's timeout."""
TEMPORARY: Final = (status.UNAVAILABLE, status.RESOURCE_EXHAUSTED)


class _NotProcessed(InstanceUnreachable):
    """The instance is up but did not process the call. A retry may succeed."""


@attrs.define(eq=False)
class _Call:
    headers: list[tuple[bytes, bytes]]
    unsent: memoryview
    done: Deferred[bytes]
    stream: int = 0
    response_headers: dict[bytes, bytes] = attrs.field(factory=dict)
    response_body: bytearray = attrs.field(factory=bytearray)


class _IgnoreGoaway(H2ConnectionStateMachine):
    """Makes h2 ignore GOAWAY frames.

    A draining server still sends responses after its GOAWAY, but h2 would reject them.
    """

    def process_input(self, input_: ConnectionInputs) -> list[events.Event]:
        """Process any input except a received GOAWAY."""
        return [] if input_ is ConnectionInputs.RECV_GOAWAY else super().process_input(input_)


class _Connection(InstanceConnection):
    """An HTTP/2 connection to one instance.

    Calls wait in a queue until the server's SETTINGS frame has arrived and a stream is available.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        # h2 would end the connection over one call's invalid header, such as an error's text that ends with a space.
        self._h2 = H2Connection(H2Configuration(validate_inbound_headers=False))
        self._h2.state_machine = _IgnoreGoaway()
        self._h2.incoming_buffer = LongHeadersBuffer()
        self._h2.decoder = ShorteningDecoder()
        self._has_settings = False
        self._waiting: list[_Call] = []
        self._calls: dict[int, _Call] = {}

    def call(self, headers: list[tuple[bytes, bytes]], body: bytes) -> Deferred[bytes]:
        """Start a call. The Deferred fires with the response message."""
        call: _Call = _Call(headers, memoryview(add_length_prefix(body)), Deferred(lambda _: self._cancel(call)))
        self._waiting.append(call)
        self._flush()
        return call.done

    def _fail_all(self, reason: str) -> None:
        """Fail all calls and close the connection."""
        self.ending = True
        calls = [*self._waiting, *self._calls.values()]
        self._waiting = []
        self._calls = {}
        for call in calls:
            if call.stream:
                call.done.errback(errors.ProviderLost("the service has not answered"))
            else:
                call.done.errback(InstanceUnreachable(reason))
        self._flush()

    # --- Protocol ---------------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Send the HTTP/2 connection preface."""
        self._h2.initiate_connection()
        self._flush()

    def dataReceived(self, data: bytes) -> None:
        """Process incoming HTTP/2 frames."""
        try:
            received_events = self._h2.receive_data(data)
        except H2Error as error:
            self._fail_all(f"it does not speak HTTP/2: {error}")
            return
        for event in received_events:
            self._handle_event(event)
        self._flush()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Fail all outstanding calls."""
        self.transport = None
        self._fail_all(reason.getErrorMessage())

    def _handle_event(self, event: events.Event) -> None:
        call = self._calls.get(getattr(event, "stream_id", 0))
        if isinstance(event, events.RemoteSettingsChanged):
            self._has_settings = True
        elif isinstance(event, events.ConnectionTerminated):
            self._handle_goaway(event.last_stream_id or 0)
        elif isinstance(event, events.DataReceived):
            self._h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            if call is not None:
                call.response_body += event.data
                if len(call.response_body) > PREFIX.size + self._bytes_max:
                    self._cancel(call)
                    call.done.errback(errors.ProviderLost(f"the answer has more than {self._bytes_max} bytes"))
        elif call is None:
            return
        elif isinstance(event, events.ResponseReceived | events.TrailersReceived):
            call.response_headers |= dict(event.headers)
        elif isinstance(event, events.StreamEnded):
            self._cancel(call)  # the server may respond before the request is fully sent
            defer.execute(_message_of, call, self._bytes_max).chainDeferred(call.done)
        elif isinstance(event, events.StreamReset):
            del self._calls[call.stream]
            if event.error_code == ErrorCodes.REFUSED_STREAM:
                call.done.errback(_NotProcessed("it refused the stream"))
            else:
                call.done.errback(errors.ProviderLost("the service reset the call"))

    def _handle_goaway(self, last: int) -> None:
        """Handle a GOAWAY.

        The server will still answer the streams with IDs up to ``last``. Calls on later streams fail, and can be
        retried.
        """
        self.ending = True
        unprocessed, self._waiting = self._waiting, []
        unprocessed += [self._calls.pop(stream) for stream in list(self._calls) if stream > last]
        for call in unprocessed:
            call.done.errback(_NotProcessed("it is going away"))

    def _cancel(self, call: _Call) -> None:
        if call in self._waiting:
            self._waiting.remove(call)
        elif self._calls.pop(call.stream, None) is not None:
            with suppress(StreamClosedError):  # closed by a frame whose event has not been handled yet
                self._h2.reset_stream(call.stream, ErrorCodes.CANCEL)
        self._flush()

    def _flush(self) -> None:
        h2 = self._h2
        if self.transport is not None:
            with suppress(StreamClosedError):  # as in _cancel; the rest is sent after that event
                self._send()
            self.transport.write(h2.data_to_send())
        if self.ending and not self._calls and not self._waiting:
            if self.transport is not None:
                self.transport.abortConnection()  # type: ignore[attr-defined]  # all stream transports have it
            elif self.connecting is not None:
                self.connecting.cancel()

    def _send(self) -> None:
        h2 = self._h2
        limit = h2.remote_settings.max_concurrent_streams
        while self._has_settings and self._waiting and h2.open_outbound_streams < limit:
            call = self._waiting.pop(0)
            call.stream = h2.get_next_available_stream_id()
            self._calls[call.stream] = call
            if call.stream > STREAM_ID_MAX:
                self.ending = True
            h2.send_headers(call.stream, call.headers)

        for call in self._calls.values():
            while call.unsent:
                window = h2.local_flow_control_window(call.stream)
                if window <= 0:
                    break
                size = min(window, h2.max_outbound_frame_size)
                h2.send_data(call.stream, bytes(call.unsent[:size]), end_stream=len(call.unsent) <= size)
                call.unsent = call.unsent[size:]


def _message_of(call: _Call, bytes_max: int) -> bytes:
    """Return a finished call's response.

    Raises ``RelayError`` if the call failed. The gRPC status N becomes the application error code 1000 + N.
    """
    grpc_status = call.response_headers.get(b"grpc-status", b"")
    if not grpc_status.isdigit() or len(grpc_status) > 2:
        raise errors.ProviderLost("the service's response has no gRPC status")
    code = int(grpc_status)
    if code:
        quoted = call.response_headers.get(b"grpc-message", b"")[: status.STATUS_MESSAGE_BYTES_MAX]
        text = unquote(quoted.decode("latin-1"))
        number = errors.APPLICATION_CODE_MIN + code
        raise errors.ApplicationError(text or f"status {code}", app_code=number, temporary=code in TEMPORARY)

    try:
        (message,) = pop_messages(call.response_body, bytes_max)
    except errors.RemoteProtocolError, ValueError:
        raise errors.ProviderLost("the service did not return exactly one uncompressed message") from None
    return message


class GrpcServiceClient(MultiplexingClient[_Connection]):
    """A ``ServiceClient`` for gRPC."""

    async def call(self, address: str, path: str, headers: dict[bytes, bytes], message: Message) -> tuple[bytes, int]:
        """Call the gRPC method ``path``, and return the response body and its codec."""
        if message.body and message.codec not in (kinds.PROTOBUF, kinds.RAW):
            raise errors.BadBody(f"{message.name} is a gRPC method: the body must be protobuf or raw bytes")
        return await self._request(address, path, headers, bytes(message.body)), kinds.PROTOBUF

    async def is_healthy(self, address: str, path: str) -> bool:
        """Check the server's overall health with the gRPC health checking protocol."""
        try:
            return await self._request(address, path, {}, b"") == SERVING
        except InstanceUnreachable, errors.RelayError:
            return False

    def _create_connection(self) -> _Connection:
        return _Connection(self._service.reply_bytes_max)

    async def _request(self, address: str, path: str, metadata: dict[bytes, bytes], body: bytes) -> bytes:
        """Make a call, retrying with backoff while the server declines to process it.

        A healthy server may decline a call for two reasons. First, it may still be counting a finished call against its
        limit on concurrent streams, because a handler can keep running after it has sent its response. Second, it may
        be replacing the connection, as many servers do periodically.
        """
        backoff = Backoff(RETRY_S)
        while True:
            try:
                return await self._request_once(address, path, metadata, body)
            except _NotProcessed:
                if 2 * backoff.delay_s > self._service.timeout_s:
                    raise
            await deferLater(self._reactor, backoff.next_s())

    async def _request_once(self, address: str, path: str, metadata: dict[bytes, bytes], body: bytes) -> bytes:
        service = self._service
        headers = [
            (b":method", b"POST"),
            (b":scheme", b"https" if service.tls else b"http"),
            (b":path", path.encode()),
            (b":authority", address.encode()),
            (b"te", b"trailers"),
            (b"content-type", b"application/grpc"),
            (b"grpc-timeout", b"%dS" % math.ceil(service.timeout_s)),
            *metadata.items(),
        ]
        return await self._exchange(address, lambda connection: connection.call(headers, body))
