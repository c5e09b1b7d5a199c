"""Tests for the HTTP/2 server for gRPC, with ``h2`` as the client: flow control, limits, deadlines and bad clients."""

from __future__ import annotations

import contextlib
import random
from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Any

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes
from hyperframe.frame import GoAwayFrame
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock
from twisted.logger import capturedLogs
from twisted.trial.unittest import SynchronousTestCase

from relay.http.message import HttpPeer
from relay.http.request import Request
from relay.http2 import connection as connections
from relay.http2 import status
from relay.http2.call import GrpcCall
from relay.http2.connection import CHECK_INTERVAL_S, Http2Connection
from relay.http2.h2_tuning import PREFACE, WINDOW_BYTES, Http2Options
from relay.http2.methods import BODY_S, BidiStreamingMethod, ServerStreamingMethod, UnaryMethod
from relay.test.campaigns.garbage_inputs import mutated
from relay.test.support.fakes import WireTransport
from relay.test.support.samples.grpc_headers import HEAD
from relay.util.timer_wheel import TimerWheel
from relay.wire.grpc_lengths import PREFIX, add_length_prefix

BYTES_MAX = 300_000


class CallResponse:
    """The response to one call, as received so far."""

    def __init__(self) -> None:
        self.headers: dict[bytes, bytes] = {}
        self.data = b""
        self.ended = False
        self.reset: int | None = None

    @property
    def messages(self) -> list[bytes]:
        messages = []
        data = self.data
        while data:
            _, size = PREFIX.unpack_from(data)
            messages.append(data[PREFIX.size : PREFIX.size + size])
            data = data[PREFIX.size + size :]
        return messages

    @property
    def status(self) -> int:
        return int(self.headers[b"grpc-status"])


class Http2Tests(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.wheel = TimerWheel(self.clock)
        self.wheel.start()
        self.cancelled = self.counted = self.connections_lost = 0
        self.open()

    def open(self, manual: bool = False, **options: Any) -> None:
        """Open a new connection. With ``manual``, the test sends the window updates itself."""
        connection = Http2Connection(
            self.route_call, HttpPeer(host="127.0.0.1"), Http2Options(**options), self.wheel, self.lost
        )
        self.transport = WireTransport()
        self.transport.protocol = connection
        connection.makeConnection(self.transport)
        self.client = H2Connection(
            H2Configuration(client_side=True, validate_outbound_headers=False, normalize_outbound_headers=False)
        )
        self.client.initiate_connection()
        self.responses: dict[int, CallResponse] = {}
        self.gone: events.ConnectionTerminated | None = None
        self.manual = manual
        self.exchange()

    def lost(self) -> None:
        self.connections_lost += 1

    def route_call(self, call: GrpcCall) -> Any:
        methods: dict[str, Callable[[GrpcCall, int], Any]] = {
            "/echo": partial(UnaryMethod, self.echo),
            "/never": partial(UnaryMethod, self.never),
            "/guarded": partial(UnaryMethod, self.echo, admit=self.admit),
            "/wrong": partial(UnaryMethod, raise_error),
            "/count": partial(ServerStreamingMethod, self.count),
            "/each": partial(BidiStreamingMethod, lambda request, data: data.upper()),
        }
        if call.request.path not in methods:
            raise status.GrpcError(status.UNIMPLEMENTED, "nö", [(b"x", b"y")])
        return methods[call.request.path](call, BYTES_MAX)

    async def admit(self, request: Request) -> None:
        await self.admission

    def test_origin_frame_is_ignored(self):
        self.transport.feed(b"\0\0\0\x0c\0\0\0\0\0")
        self.assertEqual(self.start_call("/echo").messages, [b"hi"])

    def test_large_request_waits_for_admission(self):
        self.admission = Deferred()
        self.assertEqual(self.start_call("/guarded").messages, [b"hi"])
        response = self.start_call("/guarded", add_length_prefix(bytes(100_000)))
        self.assertFalse(response.ended)
        self.admission.callback(None)
        self.exchange()
        self.assertEqual(response.messages, [bytes(100_000)])

    def test_large_request_is_rejected_before_it_is_complete(self):
        self.admission = Deferred()
        response = self.start_call("/guarded", add_length_prefix(bytes(200_000))[:100_000], end=False)
        self.admission.errback(status.GrpcError(status.UNAUTHENTICATED, "a key is needed"))
        self.exchange()
        self.assertEqual(response.status, status.UNAUTHENTICATED)

    async def echo(self, request: Request, message: bytes) -> bytes:
        return message

    async def never(self, request: Request, message: bytes) -> bytes:
        try:
            await Deferred()
        except CancelledError:
            self.cancelled += 1
            raise
        return b""

    async def count(self, request: Request, message: bytes) -> AsyncGenerator[bytes]:
        """Yield 1 KiB messages forever."""
        try:
            while True:
                self.counted += 1
                yield bytes(1024)
        finally:
            self.cancelled += 1

    def exchange(self) -> None:
        """Move bytes in both directions until neither side has more."""
        while True:
            sent = self.client.data_to_send()
            received = self.transport.take()
            if not sent and not received:
                return
            if sent:
                self.transport.feed(sent)
            for event in self.client.receive_data(received) if received else ():
                self.record_event(event)

    def record_event(self, event: events.Event) -> None:
        if isinstance(event, events.ConnectionTerminated):
            self.gone = event
            return
        response = self.responses.get(getattr(event, "stream_id", None) or 0)
        if response is None:
            return
        if isinstance(event, events.ResponseReceived | events.TrailersReceived):
            response.headers.update(event.headers)
        elif isinstance(event, events.DataReceived):
            response.data += event.data
            if not self.manual:
                self.client.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        elif isinstance(event, events.StreamEnded):
            response.ended = True
        elif isinstance(event, events.StreamReset):
            response.reset = event.error_code

    def start_call(
        self, path: str, data: bytes = add_length_prefix(b"hi"), end: bool = True, **more: str
    ) -> CallResponse:
        """Start a call, and return its response so far."""
        stream_id = self.client.get_next_available_stream_id()
        response = self.responses[stream_id] = CallResponse()
        fields = [(name.replace("_", "-"), value) for name, value in more.items()]
        self.client.send_headers(stream_id, [(":path", path), *HEAD, *fields])
        for at in range(0, len(data), 16_384):
            self.client.send_data(stream_id, data[at : at + 16_384])
            self.exchange()
        if end:
            with contextlib.suppress(ProtocolError):  # The server may already have closed the stream.
                self.client.end_stream(stream_id)
        self.exchange()
        return response

    def pass_time(self, seconds: float) -> None:
        for _ in range(int(seconds / 0.05) + 2):
            self.clock.advance(0.05)
            self.transport.settle()
        self.exchange()

    # --- calls ----------------------------------------------------------------------------------------------------

    def test_unary_calls_of_any_size_are_answered(self):
        for message in (b"hi", b"", bytes(BYTES_MAX)):
            response = self.start_call("/echo", add_length_prefix(message))
            self.assertEqual((response.messages, response.status, response.ended), ([message], status.OK, True))
            self.assertEqual(response.headers[b":status"], b"200")

        streamed = self.start_call("/each", add_length_prefix(b"a") + add_length_prefix(b"b"))
        self.assertEqual((streamed.messages, streamed.status), ([b"A", b"B"], 0))

    def test_error_is_sent_in_one_header_block(self):
        response = self.start_call("/unknown")
        self.assertEqual(
            (response.status, response.headers[b"grpc-message"], response.headers[b"x"]),
            (status.UNIMPLEMENTED, b"n%C3%B6", b"y"),
        )

        for data, code in (
            (add_length_prefix(b"a") + add_length_prefix(b"b"), status.INVALID_ARGUMENT),
            (b"", status.INVALID_ARGUMENT),
            (add_length_prefix(b"abc")[:-1], status.INVALID_ARGUMENT),
            (PREFIX.pack(1, 2) + b"hi", status.UNIMPLEMENTED),
            (PREFIX.pack(0, BYTES_MAX + 1), status.RESOURCE_EXHAUSTED),
        ):
            self.assertEqual(self.start_call("/echo", data).status, code, data)
        self.assertEqual(self.start_call("/echo", grpc_timeout="soon").status, status.INVALID_ARGUMENT)

        with capturedLogs() as logged:
            self.assertEqual(self.start_call("/wrong").status, status.INTERNAL)
        self.assertEqual(len(logged), 1)
        self.flushLoggedErrors(ZeroDivisionError)

    def test_non_grpc_request_is_pointed_to_pages(self):
        self.responses[1] = CallResponse()
        self.client.send_headers(1, [(":method", "GET"), (":path", "/"), *HEAD[1:3]], end_stream=True)
        self.exchange()
        self.assertEqual(self.responses[1].headers[b":status"], b"415")
        self.assertIn(b"HTTP/1.1", self.responses[1].data)

    def test_call_and_request_deadlines_apply(self):
        response = self.start_call("/never", grpc_timeout="300m")
        self.pass_time(0.2)
        self.assertFalse(response.ended)
        self.pass_time(0.2)
        self.assertEqual((response.status, self.cancelled), (status.DEADLINE_EXCEEDED, 1))

        slow = self.start_call("/echo", PREFIX.pack(0, 10), end=False)
        self.pass_time(BODY_S)
        self.assertEqual(slow.status, status.DEADLINE_EXCEEDED)

    def test_reset_cancels_the_call(self):
        self.start_call("/never")
        self.client.reset_stream(1, ErrorCodes.CANCEL)
        self.exchange()
        self.assertEqual(self.cancelled, 1)

        for path in ("/echo", "/never"):
            # The request and its reset arrive in one read, before any response is possible.
            stream_id = self.client.get_next_available_stream_id()
            self.client.send_headers(stream_id, [(":path", path), *HEAD])
            self.client.send_data(stream_id, add_length_prefix(b"hi"), end_stream=True)
            self.client.reset_stream(stream_id, ErrorCodes.CANCEL)
            self.exchange()
        self.assertEqual((self.start_call("/echo").messages, self.cancelled), ([b"hi"], 1))

        self.start_call("/never")
        self.start_call("/never")
        self.transport.lose()
        self.assertEqual((self.cancelled, self.connections_lost), (3, 1))

    def test_client_goaway_lets_its_calls_finish(self):
        response = self.start_call("/each", add_length_prefix(b"a"), end=False)
        self.transport.feed(GoAwayFrame(0).serialize())
        self.client.send_data(1, add_length_prefix(b"b"), end_stream=True)
        self.exchange()
        self.assertEqual((response.messages, response.status, self.transport.ended), ([b"A", b"B"], 0, ""))
        self.pass_time(0.1)
        self.assertEqual(self.connections_lost, 1)

    def test_client_goaway_with_an_error_ends_its_calls(self):
        self.start_call("/never")
        self.transport.feed(GoAwayFrame(0, error_code=ErrorCodes.INTERNAL_ERROR).serialize())
        self.transport.settle()
        self.assertEqual((self.cancelled, self.connections_lost), (1, 1))

    def test_call_rejected_in_one_read_does_not_affect_others(self):
        other = self.start_call("/each", add_length_prefix(b"a"), end=False)
        for path, more, data in (
            ("/unknown", [], add_length_prefix(b"x")),
            ("/echo", [("grpc-timeout", "soon")], add_length_prefix(b"x")),
            ("/echo", [], PREFIX.pack(1, 1) + b"x"),
        ):
            stream_id = self.client.get_next_available_stream_id()
            response = self.responses[stream_id] = CallResponse()
            self.client.send_headers(stream_id, [(":path", path), *HEAD, *more])
            self.client.send_data(stream_id, data, end_stream=True)
            self.exchange()
            self.assertNotEqual(response.status, status.OK)
        self.assertEqual((self.gone, other.ended), (None, False))

    def test_response_to_other_requests_obeys_flow_control(self):
        self.open(manual=True)
        self.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 1})
        self.exchange()
        response = self.responses[1] = CallResponse()
        self.client.send_headers(1, [(":method", "GET"), (":path", "/"), *HEAD[1:3]], end_stream=True)
        self.exchange()
        self.assertEqual((response.data, response.ended), (b"H", False))

        self.client.increment_flow_control_window(1000, 1)
        self.exchange()
        self.assertEqual((response.data[-9:], response.ended, self.gone), (b"HTTP/1.1\n", True, None))

    def test_deadline_includes_the_time_to_receive_the_request(self):
        response = self.start_call("/never", end=False, grpc_timeout="1S")
        self.pass_time(0.6)
        self.client.end_stream(1)
        self.exchange()
        self.pass_time(0.4)
        self.assertEqual(response.status, status.DEADLINE_EXCEEDED)

    def test_stopped_listener_finishes_calls_in_flight(self):
        response = self.start_call("/each", add_length_prefix(b"a"), end=False)
        self.transport.protocol.close_gracefully()
        received = self.transport.take()
        self.assertEqual((received[3], self.transport.ended), (7, ""), "one frame, GOAWAY")

        late = self.start_call("/echo")
        self.assertEqual(late.reset, ErrorCodes.REFUSED_STREAM)
        self.client.end_stream(1)
        self.exchange()
        self.assertEqual((response.messages, response.status), ([b"A"], 0))
        self.pass_time(0.1)
        self.assertEqual(self.connections_lost, 1)

        self.open()
        self.transport.protocol.close_gracefully()
        self.assertEqual(self.transport.ended, "lost")

    def test_header_cache_follows_hpack_table(self):
        for attempt in range(12):
            more = {"x": str(attempt // 4)} if attempt % 4 == 0 else {}
            self.assertEqual(self.start_call("/echo", add_length_prefix(b"hi"), True, **more).messages, [b"hi"])
            self.assertEqual(self.start_call("/each").messages, [b"HI"])

        for _ in range(2):
            self.open()
            for _ in range(2):
                self.start_call("/echo")
            self.start_call("/echo", Upper="x")
            self.assertEqual(self.transport.ended, "lost")

    # --- flow control -------------------------------------------------------------------------------------------------

    def test_slow_reader_pauses_only_its_call(self):
        self.open(manual=True)
        self.client.increment_flow_control_window(10 * WINDOW_BYTES)
        response = self.start_call("/count")
        self.assertEqual(len(response.data), WINDOW_BYTES)
        self.assertLess(self.counted, 140)
        self.assertEqual(self.start_call("/echo").messages, [b"hi"])

        counted = self.counted
        self.client.increment_flow_control_window(WINDOW_BYTES, 1)
        self.client.increment_flow_control_window(WINDOW_BYTES, 1)
        self.exchange()
        self.assertEqual(len(response.data), 3 * WINDOW_BYTES)
        self.assertGreater(self.counted, counted)

        self.pass_time(3 * CHECK_INTERVAL_S)
        self.assertEqual((response.reset, self.cancelled), (ErrorCodes.CANCEL, 1), "who takes nothing wants nothing")

    def test_blocked_transport_pauses_reads_and_writes(self):
        producer = self.transport.producer
        producer.pauseProducing()
        self.assertEqual(self.transport.producerState, "paused")
        response = self.start_call("/echo")
        self.assertEqual(response.data, b"")

        producer.resumeProducing()
        self.exchange()
        self.assertEqual((response.messages, self.transport.producerState), ([b"hi"], "producing"))

        late = self.start_call("/never", grpc_timeout="100m")
        self.transport.producer.pauseProducing()
        self.pass_time(0.3)
        self.assertEqual((late.ended, self.cancelled, self.flushLoggedErrors()), (False, 1, []))

        self.transport.producer.resumeProducing()
        self.exchange()
        self.assertEqual(late.status, status.DEADLINE_EXCEEDED)

    def test_settings_change_all_windows(self):
        self.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 10})
        response = self.start_call("/echo", add_length_prefix(bytes(100)))
        self.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 1000})
        self.exchange()
        self.assertEqual(response.messages, [bytes(100)])

    # --- limits -------------------------------------------------------------------------------------------------------

    def test_concurrent_calls_are_limited(self):
        self.open(calls_max=2)
        self.assertEqual(self.client.remote_settings.max_concurrent_streams, 2)
        for _ in range(2):
            self.start_call("/never")
        self.client.remote_settings = type(self.client.remote_settings)(client=False)
        self.assertEqual((self.start_call("/never").reset, self.transport.ended), (ErrorCodes.REFUSED_STREAM, ""))

        self.open(calls_max=1)
        self.assertEqual(self.start_call("/echo", add_length_prefix(bytes(BYTES_MAX))).status, 0)

    def test_unfinished_request_bodies_are_limited(self):
        """Only the oldest unfinished request gets window updates."""
        self.patch(connections, "BODIES_BYTES_MAX", 0)
        self.start_call("/echo", add_length_prefix(bytes(BYTES_MAX))[:100_000], end=False)
        self.start_call("/echo", add_length_prefix(bytes(BYTES_MAX))[:60_000], end=False)
        self.assertEqual(self.client.local_flow_control_window(3), WINDOW_BYTES - 60_000)

        self.client.reset_stream(1, ErrorCodes.CANCEL)
        self.exchange()
        self.assertEqual(self.client.local_flow_control_window(3), WINDOW_BYTES)

    def test_oversized_headers_close_connection(self):
        for value in ("a" * 3000, "b" * 900):
            self.open(headers_bytes_max=1000)
            self.client.remote_settings = type(self.client.remote_settings)(client=False)
            self.start_call("/echo", x=value, y=value)
            self.assertEqual(self.transport.ended, "lost")

    def test_useless_frames_are_counted(self):
        self.open(idle_frames_max=50)
        for _ in range(10):
            for _ in range(8):
                self.client.ping(b"12345678")
            self.start_call("/echo")
        self.assertEqual(self.transport.ended, "")

        for _ in range(60):
            self.start_call("/never")
            self.client.reset_stream(self.client.highest_outbound_stream_id, ErrorCodes.CANCEL)
            self.exchange()
            if self.transport.ended:
                break
        assert self.gone is not None
        self.assertEqual((self.gone.error_code, self.transport.ended), (ErrorCodes.ENHANCE_YOUR_CALM, "lost"))

    def test_idle_connection_closes_gracefully(self):
        self.open(idle_s=60)
        self.start_call("/never")
        self.pass_time(100)
        self.assertEqual(self.transport.ended, "")

        self.client.reset_stream(1)
        self.exchange()
        self.pass_time(50)
        self.assertEqual(self.transport.ended, "")
        self.pass_time(20)
        assert self.gone is not None
        self.assertEqual((self.gone.error_code, self.transport.gone), (ErrorCodes.NO_ERROR, True))

    def test_unconfirmed_idle_close_is_aborted(self):
        self.open(idle_s=CHECK_INTERVAL_S)
        for _ in range(int(2.5 * CHECK_INTERVAL_S / 0.05)):
            self.clock.advance(0.05)
        self.assertEqual(self.transport.ended, "aborted")

    def test_garbage_closes_only_its_connection(self):
        rng = random.Random(7)
        self.start_call("/echo")
        samples = [rng.randbytes(rng.randrange(1, 200)) for _ in range(100)]
        # Frames with a valid length and random content.
        samples += [
            bytes([0, 0, 20, kind, rng.randrange(256), 0, 0, 0, rng.randrange(4)]) + rng.randbytes(20)
            for kind in range(11)
            for _ in range(10)
        ]

        for data in samples:
            self.open()
            self.transport.feed(data + b"\xff" * 20_000)
            self.assertEqual(self.transport.ended, "lost", data)
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_corrupt_request_at_most_closes_connection(self):
        rng = random.Random(11)
        for _ in range(150):
            client = H2Connection(H2Configuration(client_side=True, validate_outbound_headers=False))
            client.initiate_connection()
            for path in rng.choices(("/echo", "/each", "/never", "/count", "/unknown"), k=3):
                stream_id = client.get_next_available_stream_id()
                client.send_headers(stream_id, [(":path", path), *HEAD])
                client.send_data(
                    stream_id, add_length_prefix(bytes(rng.randrange(2000))), end_stream=rng.random() < 0.7
                )
                if rng.random() < 0.3:
                    client.reset_stream(stream_id)

            data = client.data_to_send()
            self.open()
            self.transport.feed(mutated(data[len(PREFACE) :], rng), rng.choice((0, 1, 7, 100, 1000)))
            self.clock.advance(0.05)
            self.transport.settle()
            self.transport.lose()
        self.assertEqual((self.flushLoggedErrors(), self.connections_lost), ([], 150))


async def raise_error(request: Request, message: bytes) -> bytes:
    return bytes(1 // 0)
