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

from relay.http.message import HttpPeer, Request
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
from relay.wire.grpc_lengths import PREFIX, framed

BYTES_MAX = 300_000


class Answer:
    """What came of one call."""

    def __init__(self) -> None:
        self.headers: dict[bytes, bytes] = {}
        self.data = b""
        self.ended = False
        self.reset: int | None = None

    @property
    def messages(self) -> list[bytes]:
        """The messages in it."""
        found, data = [], self.data
        while data:
            _, size = PREFIX.unpack_from(data)
            found.append(data[PREFIX.size : PREFIX.size + size])
            data = data[PREFIX.size + size :]
        return found

    @property
    def status(self) -> int:
        """gRPC's status."""
        return int(self.headers[b"grpc-status"])


class Http2Tests(SynchronousTestCase):
    """Methods: ``/echo``, ``/never``, ``/count`` (without end), ``/each``, ``/wrong``."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.wheel = TimerWheel(self.clock)
        self.wheel.start()
        self.cancelled = self.counted = self.ends = 0
        self.open()

    def open(self, manual: bool = False, **options: Any) -> None:
        """A new connection; ``manual``: the client opens windows itself."""
        connection = Http2Connection(
            self.answering, HttpPeer(host="127.0.0.1"), Http2Options(**options), self.wheel, self.lost
        )
        self.transport = WireTransport()
        self.transport.protocol = connection
        connection.makeConnection(self.transport)
        self.client = H2Connection(
            H2Configuration(client_side=True, validate_outbound_headers=False, normalize_outbound_headers=False)
        )
        self.client.initiate_connection()
        self.answers: dict[int, Answer] = {}
        self.gone: events.ConnectionTerminated | None = None
        self.manual = manual
        self.exchange()

    def lost(self) -> None:
        """The connection's end."""
        self.ends += 1

    def answering(self, call: GrpcCall) -> Any:
        """What the paths mean."""
        kinds: dict[str, Callable[[GrpcCall, int], Any]] = {
            "/echo": partial(UnaryMethod, self.echo),
            "/never": partial(UnaryMethod, self.never),
            "/guarded": partial(UnaryMethod, self.echo, admit=self.admit),
            "/wrong": partial(UnaryMethod, wrong),
            "/count": partial(ServerStreamingMethod, self.count),
            "/each": partial(BidiStreamingMethod, lambda request, data: data.upper()),
        }
        if call.request.path not in kinds:
            raise status.GrpcError(status.UNIMPLEMENTED, "nö", [(b"x", b"y")])
        return kinds[call.request.path](call, BYTES_MAX)

    async def admit(self, request: Request) -> None:
        """Wait for the test's decision."""
        await self.admission

    def test_origin_frame_is_ignored(self):
        self.transport.feed(b"\0\0\0\x0c\0\0\0\0\0")
        self.assertEqual(self.ask("/echo").messages, [b"hi"])

    def test_large_request_waits_for_admission(self):
        self.admission = Deferred()
        self.assertEqual(self.ask("/guarded").messages, [b"hi"])
        answer = self.ask("/guarded", framed(bytes(100_000)))
        self.assertFalse(answer.ended)
        self.admission.callback(None)
        self.exchange()
        self.assertEqual(answer.messages, [bytes(100_000)])

    def test_large_request_is_rejected_before_it_is_complete(self):
        self.admission = Deferred()
        answer = self.ask("/guarded", framed(bytes(200_000))[:100_000], end=False)
        self.admission.errback(status.GrpcError(status.UNAUTHENTICATED, "a key is needed"))
        self.exchange()
        self.assertEqual(answer.status, status.UNAUTHENTICATED)

    async def echo(self, request: Request, message: bytes) -> bytes:
        """The message."""
        return message

    async def never(self, request: Request, message: bytes) -> bytes:
        """Wait until that is cancelled."""
        try:
            await Deferred()
        except CancelledError:
            self.cancelled += 1
            raise
        return b""

    async def count(self, request: Request, message: bytes) -> AsyncGenerator[bytes, None]:
        """One KiB after the other."""
        try:
            while True:
                self.counted += 1
                yield bytes(1024)
        finally:
            self.cancelled += 1

    def exchange(self) -> None:
        """Carry bytes until nobody has any."""
        while True:
            sent, came = self.client.data_to_send(), self.transport.take()
            if not sent and not came:
                return
            if sent:
                self.transport.feed(sent)
            for event in self.client.receive_data(came) if came else ():
                self.heard(event)

    def heard(self, event: events.Event) -> None:
        """Note it for the call."""
        if isinstance(event, events.ConnectionTerminated):
            self.gone = event
            return
        answer = self.answers.get(getattr(event, "stream_id", None) or 0)
        if answer is None:
            return
        if isinstance(event, events.ResponseReceived | events.TrailersReceived):
            answer.headers.update(event.headers)
        elif isinstance(event, events.DataReceived):
            answer.data += event.data
            if not self.manual:
                self.client.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        elif isinstance(event, events.StreamEnded):
            answer.ended = True
        elif isinstance(event, events.StreamReset):
            answer.reset = event.error_code

    def ask(self, path: str, data: bytes = framed(b"hi"), end: bool = True, **more: str) -> Answer:
        """Begin a call; what has come of it so far."""
        number = self.client.get_next_available_stream_id()
        answer = self.answers[number] = Answer()
        fields = [(name.replace("_", "-"), value) for name, value in more.items()]
        self.client.send_headers(number, [(":path", path), *HEAD, *fields])
        for at in range(0, len(data), 16_384):
            self.client.send_data(number, data[at : at + 16_384])
            self.exchange()
        if end:
            with contextlib.suppress(ProtocolError):  # the answer was quicker
                self.client.end_stream(number)
        self.exchange()
        return answer

    def pass_time(self, seconds: float) -> None:
        """Let it pass in ticks."""
        for _ in range(int(seconds / 0.05) + 2):
            self.clock.advance(0.05)
            self.transport.settle()
        self.exchange()

    # --- calls ----------------------------------------------------------------------------------------------------

    def test_unary_calls_of_any_size_are_answered(self):
        """One message; an empty one and a large one, too; many at once."""
        for message in (b"hi", b"", bytes(BYTES_MAX)):
            answer = self.ask("/echo", framed(message))
            self.assertEqual((answer.messages, answer.status, answer.ended), ([message], status.OK, True))
            self.assertEqual(answer.headers[b":status"], b"200")
        found = self.ask("/each", framed(b"a") + framed(b"b"))
        self.assertEqual((found.messages, found.status), ([b"A", b"B"], 0))

    def test_error_is_sent_in_one_header_block(self):
        """A sentence, its code and what else there is to say, in one head."""
        answer = self.ask("/unknown")
        self.assertEqual((answer.status, answer.headers[b"grpc-message"], answer.headers[b"x"]), (12, b"n%C3%B6", b"y"))
        for data, code in (
            (framed(b"a") + framed(b"b"), status.INVALID_ARGUMENT),
            (b"", status.INVALID_ARGUMENT),
            (framed(b"abc")[:-1], status.INVALID_ARGUMENT),
            (PREFIX.pack(1, 2) + b"hi", status.UNIMPLEMENTED),
            (PREFIX.pack(0, BYTES_MAX + 1), status.RESOURCE_EXHAUSTED),
        ):
            self.assertEqual(self.ask("/echo", data).status, code, data)
        self.assertEqual(self.ask("/echo", grpc_timeout="soon").status, status.INVALID_ARGUMENT)
        with capturedLogs() as logged:
            self.assertEqual(self.ask("/wrong").status, status.INTERNAL)
        self.assertEqual(len(logged), 1)
        self.flushLoggedErrors(ZeroDivisionError)

    def test_non_grpc_request_is_pointed_to_pages(self):
        """Who speaks HTTP/2 for pages is told where they are."""
        self.answers[1] = Answer()
        self.client.send_headers(1, [(":method", "GET"), (":path", "/"), *HEAD[1:3]], end_stream=True)
        self.exchange()
        self.assertEqual(self.answers[1].headers[b":status"], b"415")
        self.assertIn(b"HTTP/1.1", self.answers[1].data)

    def test_call_and_request_deadlines_apply(self):
        """The client's; and that of a request that does not end."""
        answer = self.ask("/never", grpc_timeout="300m")
        self.pass_time(0.2)
        self.assertFalse(answer.ended)
        self.pass_time(0.2)
        self.assertEqual((answer.status, self.cancelled), (status.DEADLINE_EXCEEDED, 1))
        slow = self.ask("/echo", PREFIX.pack(0, 10), end=False)
        self.pass_time(BODY_S)
        self.assertEqual(slow.status, status.DEADLINE_EXCEEDED)

    def test_reset_cancels_the_call(self):
        """Who resets a call, or goes, ends the work on it."""
        self.ask("/never")
        self.client.reset_stream(1, ErrorCodes.CANCEL)
        self.exchange()
        self.assertEqual(self.cancelled, 1)
        for path in ("/echo", "/never"):
            # All of it in one read: the answer would come too late.
            number = self.client.get_next_available_stream_id()
            self.client.send_headers(number, [(":path", path), *HEAD])
            self.client.send_data(number, framed(b"hi"), end_stream=True)
            self.client.reset_stream(number, ErrorCodes.CANCEL)
            self.exchange()
        self.assertEqual((self.ask("/echo").messages, self.cancelled), ([b"hi"], 1))
        self.ask("/never")
        self.ask("/never")
        self.transport.lose()
        self.assertEqual((self.cancelled, self.ends), (3, 1))

    def test_client_goaway_lets_its_calls_finish(self):
        answer = self.ask("/each", framed(b"a"), end=False)
        self.transport.feed(GoAwayFrame(0).serialize())
        self.client.send_data(1, framed(b"b"), end_stream=True)
        self.exchange()
        self.assertEqual((answer.messages, answer.status, self.transport.ended), ([b"A", b"B"], 0, ""))
        self.pass_time(0.1)
        self.assertEqual(self.ends, 1)

    def test_client_goaway_with_an_error_ends_its_calls(self):
        self.ask("/never")
        self.transport.feed(GoAwayFrame(0, error_code=ErrorCodes.INTERNAL_ERROR).serialize())
        self.transport.settle()
        self.assertEqual((self.cancelled, self.ends), (1, 1))

    def test_call_rejected_in_one_read_does_not_affect_others(self):
        other = self.ask("/each", framed(b"a"), end=False)
        for path, more, data in (
            ("/unknown", [], framed(b"x")),
            ("/echo", [("grpc-timeout", "soon")], framed(b"x")),
            ("/echo", [], PREFIX.pack(1, 1) + b"x"),
        ):
            number = self.client.get_next_available_stream_id()
            answer = self.answers[number] = Answer()
            self.client.send_headers(number, [(":path", path), *HEAD, *more])
            self.client.send_data(number, data, end_stream=True)
            self.exchange()
            self.assertNotEqual(answer.status, status.OK)
        self.assertEqual((self.gone, other.ended), (None, False))

    def test_response_to_other_requests_obeys_flow_control(self):
        self.open(manual=True)
        self.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 1})
        self.exchange()
        answer = self.answers[1] = Answer()
        self.client.send_headers(1, [(":method", "GET"), (":path", "/"), *HEAD[1:3]], end_stream=True)
        self.exchange()
        self.assertEqual((answer.data, answer.ended), (b"H", False))
        self.client.increment_flow_control_window(1000, 1)
        self.exchange()
        self.assertEqual((answer.data[-9:], answer.ended, self.gone), (b"HTTP/1.1\n", True, None))

    def test_deadline_includes_the_time_to_receive_the_request(self):
        answer = self.ask("/never", end=False, grpc_timeout="1S")
        self.pass_time(0.6)
        self.client.end_stream(1)
        self.exchange()
        self.pass_time(0.4)
        self.assertEqual(answer.status, status.DEADLINE_EXCEEDED)

    def test_stopped_listener_finishes_calls_in_flight(self):
        """A listener that was stopped: calls under way are answered, further ones refused, then it is closed."""
        answer = self.ask("/each", framed(b"a"), end=False)
        self.transport.protocol.close_gracefully()
        came = self.transport.take()
        self.assertEqual((came[3], self.transport.ended), (7, ""), "one frame, GOAWAY")
        late = self.ask("/echo")
        self.assertEqual(late.reset, ErrorCodes.REFUSED_STREAM)
        self.client.end_stream(1)
        self.exchange()
        self.assertEqual((answer.messages, answer.status), ([b"A"], 0))
        self.pass_time(0.1)
        self.assertEqual(self.ends, 1)
        self.open()
        self.transport.protocol.close_gracefully()
        self.assertEqual(self.transport.ended, "lost")

    def test_header_cache_follows_hpack_table(self):
        """A head that comes again is remembered, until the connection's table changes; a wrong one is refused again."""
        for number in range(12):
            more = {"x": str(number // 4)} if number % 4 == 0 else {}
            self.assertEqual(self.ask("/echo", framed(b"hi"), True, **more).messages, [b"hi"])
            self.assertEqual(self.ask("/each").messages, [b"HI"])
        for _ in range(2):
            self.open()
            for _ in range(2):
                self.ask("/echo")
            self.ask("/echo", Upper="x")
            self.assertEqual(self.transport.ended, "lost")

    # --- flow control -------------------------------------------------------------------------------------------------

    def test_slow_reader_pauses_only_its_call(self):
        """A function is asked for no more than the client takes and some; then it goes on. Other calls do, too."""
        self.open(manual=True)
        self.client.increment_flow_control_window(10 * WINDOW_BYTES)
        answer = self.ask("/count")
        self.assertEqual(len(answer.data), WINDOW_BYTES)
        self.assertLess(self.counted, 140)
        self.assertEqual(self.ask("/echo").messages, [b"hi"])
        counted = self.counted
        self.client.increment_flow_control_window(WINDOW_BYTES, 1)
        self.client.increment_flow_control_window(WINDOW_BYTES, 1)
        self.exchange()
        self.assertEqual(len(answer.data), 3 * WINDOW_BYTES)
        self.assertGreater(self.counted, counted)
        self.pass_time(3 * CHECK_INTERVAL_S)
        self.assertEqual((answer.reset, self.cancelled), (ErrorCodes.CANCEL, 1), "who takes nothing wants nothing")

    def test_blocked_transport_pauses_reads_and_writes(self):
        """While the socket takes nothing, nothing is written and nothing read; then all of it comes."""
        producer = self.transport.producer
        producer.pauseProducing()
        self.assertEqual(self.transport.producerState, "paused")
        answer = self.ask("/echo")
        self.assertEqual(answer.data, b"")
        producer.resumeProducing()
        self.exchange()
        self.assertEqual((answer.messages, self.transport.producerState), ([b"hi"], "producing"))
        late = self.ask("/never", grpc_timeout="100m")
        self.transport.producer.pauseProducing()
        self.pass_time(0.3)
        self.assertEqual((late.ended, self.cancelled, self.flushLoggedErrors()), (False, 1, []))
        self.transport.producer.resumeProducing()
        self.exchange()
        self.assertEqual(late.status, status.DEADLINE_EXCEEDED)

    def test_settings_change_all_windows(self):
        """A client may change all windows at once."""
        self.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 10})
        answer = self.ask("/echo", framed(bytes(100)))
        self.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 1000})
        self.exchange()
        self.assertEqual(answer.messages, [bytes(100)])

    # --- limits -------------------------------------------------------------------------------------------------------

    def test_concurrent_calls_are_limited(self):
        """The client is told how many calls it may have; further calls are refused."""
        self.open(calls_max=2)
        self.assertEqual(self.client.remote_settings.max_concurrent_streams, 2)
        for _ in range(2):
            self.ask("/never")
        self.client.remote_settings = type(self.client.remote_settings)(client=False)
        self.assertEqual((self.ask("/never").reset, self.transport.ended), (ErrorCodes.REFUSED_STREAM, ""))
        self.open(calls_max=1)
        self.assertEqual(self.ask("/echo", framed(bytes(BYTES_MAX))).status, 0)

    def test_unfinished_request_bodies_are_limited(self):
        """What unfinished requests of one client take together is bounded; the oldest goes on, then the others."""
        self.patch(connections, "BODIES_BYTES_MAX", 0)
        self.ask("/echo", framed(bytes(BYTES_MAX))[:100_000], end=False)
        self.ask("/echo", framed(bytes(BYTES_MAX))[:60_000], end=False)
        self.assertEqual(self.client.local_flow_control_window(3), WINDOW_BYTES - 60_000)
        self.client.reset_stream(1, ErrorCodes.CANCEL)
        self.exchange()
        self.assertEqual(self.client.local_flow_control_window(3), WINDOW_BYTES)

    def test_oversized_headers_close_connection(self):
        """Metadata that is too large ends the connection; so does a little that unpacks to much."""
        for value in ("a" * 3000, "b" * 900):
            self.open(headers_bytes_max=1000)
            self.client.remote_settings = type(self.client.remote_settings)(client=False)
            self.ask("/echo", x=value, y=value)
            self.assertEqual(self.transport.ended, "lost")

    def test_useless_frames_are_counted(self):
        """Frames that only make work are counted; those between answers are not."""
        self.open(idle_frames_max=50)
        for _ in range(10):
            for _ in range(8):
                self.client.ping(b"12345678")
            self.ask("/echo")
        self.assertEqual(self.transport.ended, "")
        for _ in range(60):
            self.ask("/never")
            self.client.reset_stream(self.client.highest_outbound_stream_id, ErrorCodes.CANCEL)
            self.exchange()
            if self.transport.ended:
                break
        assert self.gone is not None
        self.assertEqual((self.gone.error_code, self.transport.ended), (ErrorCodes.ENHANCE_YOUR_CALM, "lost"))

    def test_idle_connection_closes_gracefully(self):
        """Without calls it is closed, in a way that clients take for what it is."""
        self.open(idle_s=60)
        self.ask("/never")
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
        """One that never confirms the end, as TLS waits for, is cut off."""
        self.open(idle_s=CHECK_INTERVAL_S)
        for _ in range(int(2.5 * CHECK_INTERVAL_S / 0.05)):
            self.clock.advance(0.05)
        self.assertEqual(self.transport.ended, "aborted")

    def test_garbage_closes_only_its_connection(self):
        """Whatever comes after the preface costs that connection, and no more than a line of the log."""
        chance = random.Random(7)
        self.ask("/echo")
        samples = [chance.randbytes(chance.randrange(1, 200)) for _ in range(100)]
        # Frames with a right length and nonsense in them.
        samples += [
            bytes([0, 0, 20, kind, chance.randrange(256), 0, 0, 0, chance.randrange(4)]) + chance.randbytes(20)
            for kind in range(11)
            for _ in range(10)
        ]
        for data in samples:
            self.open()
            self.transport.feed(data + b"\xff" * 20_000)
            self.assertEqual(self.transport.ended, "lost", data)
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_corrupt_request_at_most_closes_connection(self):
        """Requests that were good once, with small injuries, in any pieces: at most the connection ends."""
        chance = random.Random(11)
        for _ in range(150):
            client = H2Connection(H2Configuration(client_side=True, validate_outbound_headers=False))
            client.initiate_connection()
            for path in chance.choices(("/echo", "/each", "/never", "/count", "/unknown"), k=3):
                number = client.get_next_available_stream_id()
                client.send_headers(number, [(":path", path), *HEAD])
                client.send_data(number, framed(bytes(chance.randrange(2000))), end_stream=chance.random() < 0.7)
                if chance.random() < 0.3:
                    client.reset_stream(number)
            data = client.data_to_send()
            self.open()
            self.transport.feed(mutated(data[len(PREFACE) :], chance), chance.choice((0, 1, 7, 100, 1000)))
            self.clock.advance(0.05)
            self.transport.settle()
            self.transport.lose()
        self.assertEqual((self.flushLoggedErrors(), self.ends), ([], 150))


async def wrong(request: Request, message: bytes) -> bytes:
    """Our own mistake."""
    return bytes(1 // 0)
