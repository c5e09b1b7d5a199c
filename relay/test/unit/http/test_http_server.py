"""Tests for the HTTP/1.1 connection: request ordering, request and response bodies, and timeouts."""

from __future__ import annotations

import gc
import itertools
from collections.abc import AsyncGenerator
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IProtocol, IProtocolFactory, IPushProducer
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay.http.body import HELD_BYTES_MAX, RequestBody
from relay.http.connection import LINGER_BYTES_MAX, HttpConnection
from relay.http.exchange import HttpExchange
from relay.http.message import HttpError, Response, RouteLimits
from relay.http.request import Request
from relay.http.response_writer import BYTES_PER_ITERATION_MAX, PIECE_BYTES_MAX
from relay.http.site import Route
from relay.test.support.fixtures.http import DeferredHandler, HttpConversation, mirror, parse_responses, responding_with

GET = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"
POST = b"POST /mirror HTTP/1.1\r\nHost: x\r\n"
MIRROR = Route("", "/mirror", mirror)


def chunked(*pieces: bytes) -> bytes:
    """Return the Transfer-Encoding header and a chunked body."""
    return b"Transfer-Encoding: chunked\r\n\r\n%b0\r\n\r\n" % b"".join(
        b"%x\r\n%b\r\n" % (len(piece), piece) for piece in pieces
    )


class Source:
    """A response body that counts the pieces read from it, and records when it is closed."""

    def __init__(self, pieces: int, size: int = PIECE_BYTES_MAX, wait: Deferred[None] | None = None) -> None:
        self.pieces = pieces
        self.size = size
        self.wait = wait
        self.pieces_read = 0
        self.closed = False

    async def give(self) -> AsyncGenerator[bytes]:
        try:
            for _ in range(self.pieces):
                self.pieces_read += 1
                yield b"x" * self.size
            if self.wait is not None:
                await self.wait
        finally:
            self.closed = True


class HeadCacheTests(SynchronousTestCase):
    def is_cache_shared(self, first, second):
        conversation = HttpConversation(MIRROR)
        conversation.transport.feed(first)
        cache = conversation.connection.head_cache
        conversation.transport.feed(second)
        return conversation.connection.head_cache is cache

    def test_cache_is_kept_for_another_length(self):
        first = POST + b"Content-Length: 1\r\n\r\na"
        second = POST + b"Content-Length: 2\r\n\r\nab"
        self.assertTrue(self.is_cache_shared(first, second))

    def test_cache_is_replaced_for_another_credential(self):
        request = POST + b"Content-Length: 0\r\nAuthorization: Bearer %b\r\n\r\n"
        self.assertFalse(self.is_cache_shared(request % b"a", request % b"b"))

    def test_cache_is_replaced_for_another_query(self):
        """An API key can be in the query, and a proxy sends many callers' requests over one connection."""
        request = b"GET /mirror%b HTTP/1.1\r\nHost: x\r\n\r\n"
        self.assertTrue(self.is_cache_shared(request % b"?api_key=a", request % b"?api_key=a"))
        self.assertFalse(self.is_cache_shared(request % b"?api_key=a", request % b"?api_key=b"))
        self.assertFalse(self.is_cache_shared(request % b"?api_key=a", request % b""))


class RequestTests(SynchronousTestCase):
    def test_objects_provide_twisted_interfaces(self):
        conversation = HttpConversation()
        self.assertTrue(verifyObject(IProtocol, conversation.connection))
        self.assertTrue(verifyObject(IProtocolFactory, conversation.factory))
        self.assertTrue(verifyObject(IPushProducer, conversation.connection.writer))

    CONVERSATION = b"".join(
        [
            POST + b"Content-Length: 5\r\n\r\nhello\r\n",
            GET,
            POST + chunked(b"a", b"bc"),
            b"HEAD /mirror?x HTTP/1.1\r\nHost: y\r\n\r\n",
            b"GET /no HTTP/1.1\r\nHost: x\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\n",
            b"Content-Length: 30\r\n\r\nGET /smuggled HTTP/1.1\r\nHost:x",
            POST + b"Expect: 100-continue\r\nContent-Length: 2\r\n\r\nxy",
            GET,
        ]
    )

    @settings(max_examples=200)
    @given(st.lists(st.integers(0, len(CONVERSATION)), max_size=10))
    def test_requests_are_independent_of_chunking(self, cuts):
        conversation = HttpConversation(MIRROR, Route("GET", "/", responding_with(b"page")))
        offsets = [0, *sorted(cuts), len(self.CONVERSATION)]
        data = b""
        for start, end in itertools.pairwise(offsets):
            conversation.transport.feed(self.CONVERSATION[start:end])
            data += conversation.transport.take()

        responses = parse_responses(
            data.replace(b"HTTP/1.1 100 Continue\r\n\r\n", b""), ["POST", "GET", "POST", "HEAD", "GET", "POST", "GET"]
        )
        self.assertEqual(
            [(response.status, response.body) for response in responses],
            [
                (200, b"POST /mirror  x hello"),
                (200, b"page"),
                (200, b"POST /mirror  x abc"),
                (200, b""),
                (404, b"there is no page at this path\n"),
                (200, b"POST /mirror  x xy"),
                (200, b"page"),
            ],
        )
        self.assertEqual(responses[3].headers[b"content-length"], b"%d" % len(b"HEAD /mirror x y "))

    @settings(max_examples=300)
    @given(
        st.lists(
            st.sampled_from(
                [
                    b"GET / HTTP/1.1\r\n",
                    b"Host: x\r\n",
                    b"\r\n",
                    b"\r",
                    b"\n",
                    b"Content-Length: 3\r\n",
                    b"abc",
                    b"\0",
                    b"Transfer-Encoding: chunked\r\n",
                    b"3\r\n",
                    b"0\r\n",
                    b"Connection: close\r\n",
                    b" ",
                    b": ",
                    b"\xff",
                ]
            ),
            max_size=20,
        )
    )
    def test_garbage_raises_nothing(self, pieces):
        conversation = HttpConversation(MIRROR, Route("GET", "/", mirror))
        for piece in pieces:
            conversation.ask(piece)
        self.assertEqual(self.flushLoggedErrors(), [])
        self.assertNotEqual(conversation.transport.ended, "aborted")

    def test_bare_line_feeds_are_rejected(self):
        (answer,) = HttpConversation().ask(b"GET / HTTP/1.1\nHost: x\n\n")
        self.assertEqual((answer.status, answer.body), (400, b"request lines must end with CR LF\n"))

    def test_continue_is_sent_when_body_is_read(self):
        conversation = HttpConversation(MIRROR, Route("POST", "/", responding_with(b"no need")))
        conversation.transport.feed(POST + b"Expect: 100-continue\r\nContent-Length: 5\r\n\r\n")
        self.assertEqual(conversation.transport.take(), b"HTTP/1.1 100 Continue\r\n\r\n")
        self.assertEqual(conversation.ask(b"hello")[0].body, b"POST /mirror  x hello")

        for path, length, status in ((b"/mirror", 70_000, 413), (b"/", 5, 200), (b"/nothing", 5, 404)):
            conversation = HttpConversation(MIRROR, Route("POST", "/", responding_with(b"no need")))
            head = b"POST %b HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: %d\r\n\r\n"
            (answer,) = conversation.ask(head % (path, length))
            self.assertEqual((answer.status, answer.headers[b"connection"]), (status, b"close"))

    def test_oversized_chunked_body_is_refused(self):
        conversation = HttpConversation(Route("POST", "/mirror", mirror, RouteLimits(body_bytes_max=1000)))
        (answer,) = conversation.ask(POST + chunked(b"x" * 600, b"y" * 401))
        self.assertEqual(answer.status, 413)
        self.assertIn(b"1000", answer.body)

    def test_malformed_chunks_are_refused(self):
        conversation = HttpConversation(MIRROR)
        conversation.ask(POST + b"Transfer-Encoding: chunked\r\n\r\n5\r\nhel")
        (answer,) = conversation.ask(b"lo!!\r\n0\r\n\r\n" + GET)
        self.assertEqual((answer.status, answer.headers[b"connection"]), (400, b"close"))

    def test_response_arrives_despite_unread_body(self):
        """The server half-closes, and discards the rest of the body up to a limit."""
        conversation = HttpConversation(Route("POST", "/", responding_with(b"done"), RouteLimits(body_bytes_max=10**9)))
        (answer,) = conversation.ask(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 10000000\r\n\r\nxx")
        self.assertEqual((answer.headers[b"connection"], conversation.transport.ended), (b"close", "half"))
        conversation.transport.feed(b"x" * LINGER_BYTES_MAX)
        self.assertEqual(conversation.transport.ended, "half")
        conversation.transport.feed(b"x")
        self.assertEqual(conversation.transport.ended, "aborted")

    def test_request_body_is_streamed_with_backpressure(self):
        steps: list[Deferred[None]] = []
        sizes: list[int] = []

        async def take(request: Request) -> Response:
            async for piece in request:
                sizes.append(len(piece))
                steps.append(Deferred())
                await steps[-1]
            return Response(b"%d" % sum(sizes))

        conversation = HttpConversation(Route("PUT", "/", take, RouteLimits(body_bytes_max=10**9, body_s=None)))
        conversation.transport.feed(b"PUT / HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n")
        sent = 0
        while sent < 1_000_000:
            while conversation.transport.producerState == "producing" and sent < 1_000_000:
                conversation.transport.feed(b"x" * 10_000)
                sent += 10_000
            self.assertLessEqual(sent - sum(sizes), HELD_BYTES_MAX + 10_000)
            steps[-1].callback(None)

        while not conversation.transport.value():
            steps[-1].callback(None)
        self.assertEqual(conversation.ask(b"")[0].body, b"1000000")

    def test_invalid_json_body_gives_400_or_422(self):

        async def double(request: Request) -> Response:
            return Response(b"%d" % (2 * (await request.value(dict[str, int]))["n"]))

        for body, status, text in (
            (b'{"n": 4}', 200, b"8"),
            (b'{"n"', 400, b"not JSON"),
            (b"", 400, b"not JSON"),
            (b'{"n":"4"}', 422, b"$"),
        ):
            (answer,) = HttpConversation(Route("POST", "/", double)).ask(
                b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
            )
            self.assertEqual(answer.status, status)
            self.assertIn(text, answer.body)


class AnswerTests(SynchronousTestCase):
    def test_response_is_streamed_with_backpressure(self):
        source = Source(200)

        async def give(request: Request) -> Response:
            return Response(source.give())

        conversation = HttpConversation(Route("GET", "/", give))
        conversation.transport.feed(GET)
        self.assertEqual(source.pieces_read, BYTES_PER_ITERATION_MAX // PIECE_BYTES_MAX + 1)

        conversation.transport.producer.pauseProducing()
        conversation.clock.advance(0)
        self.assertEqual(source.pieces_read, BYTES_PER_ITERATION_MAX // PIECE_BYTES_MAX + 1)

        conversation.transport.producer.resumeProducing()
        conversation.pass_time(1)
        (answer,) = conversation.ask(b"")
        self.assertEqual((len(answer.body), source.closed), (200 * PIECE_BYTES_MAX, True))
        self.assertEqual(conversation.ask(b"GET /no HTTP/1.1\r\nHost: x\r\n\r\n")[0].status, 404)

    def test_body_framing_follows_length_and_version(self):

        async def give(request: Request) -> Response:
            return Response(Source(2, 5).give(), length=int(request.query) if request.query else None)

        for head, length, connection in (
            (b"GET /?10 HTTP/1.1", b"10", None),
            (b"GET /?10 HTTP/1.0\r\nConnection: keep-alive", b"10", b"keep-alive"),
            (b"GET / HTTP/1.1", None, None),
            (b"GET / HTTP/1.0\r\nConnection: keep-alive", None, b"close"),
        ):
            (answer,) = HttpConversation(Route("GET", "/", give)).ask(head + b"\r\nHost: x\r\n\r\n")
            self.assertEqual(answer.body, b"x" * 10)
            header = answer.headers.get
            self.assertEqual((header(b"content-length"), header(b"connection")), (length, connection))

        for query in (b"9", b"11"):
            conversation = HttpConversation(Route("GET", "/", give))
            conversation.transport.feed(b"GET /?%b HTTP/1.1\r\nHost: x\r\n\r\n" % query)
            self.assertEqual((conversation.transport.ended, len(self.flushLoggedErrors())), ("aborted", 1))

    def test_error_during_response_aborts_connection(self):
        """The client must not mistake a partial response for a complete one."""

        async def give() -> AsyncGenerator[bytes]:
            yield b"first"
            raise ZeroDivisionError

        async def serve(request: Request) -> Response:
            return Response(give())

        conversation = HttpConversation(Route("GET", "/", serve))
        conversation.transport.feed(GET)
        self.assertEqual((conversation.transport.ended, len(self.flushLoggedErrors(ZeroDivisionError))), ("aborted", 1))
        self.assertFalse(conversation.transport.value().endswith(b"0\r\n\r\n"))

    def test_head_response_has_no_body(self):
        source = Source(10)

        async def give(request: Request) -> Response:
            return Response(source.give())

        conversation = HttpConversation(Route("GET", "/", responding_with(b"page")), Route("GET", "/long", give))
        first, second = conversation.ask(
            b"HEAD / HTTP/1.1\r\nHost: x\r\n\r\nHEAD /long HTTP/1.1\r\nHost: x\r\n\r\n", "HEAD", "HEAD"
        )
        self.assertEqual((first.headers[b"content-length"], source.pieces_read), (b"4", 0))
        self.assertEqual(second.headers[b"transfer-encoding"], b"chunked")

    def test_line_break_cannot_inject_header(self):

        async def split(request: Request) -> Response:
            return Response(headers=[(b"X-Name", b"ann\r\nSet-Cookie: a=b")])

        async def twice(request: Request) -> Response:
            return Response(headers=[(b"content-length", b"5")])

        for handler in (split, twice):
            (answer,) = HttpConversation(Route("GET", "/", handler)).ask(GET)
            self.assertEqual((answer.status, len(self.flushLoggedErrors(ValueError))), (500, 1))
            self.assertNotIn(b"set-cookie", answer.headers)

    def test_options_lists_allowed_methods(self):
        """Load balancers send OPTIONS as a health check, in HTTP/1.0 and without Host."""
        conversation = HttpConversation(
            Route("GET", "/", responding_with(b"")), Route("POST", "/", responding_with(b""))
        )
        for head in (b"OPTIONS * HTTP/1.1\r\nHost: x", b"OPTIONS / HTTP/1.1\r\nHost: x", b"OPTIONS / HTTP/1.0"):
            (answer,) = conversation.ask(head + b"\r\n\r\n")
            self.assertEqual(answer.status, 204)
        self.assertEqual(answer.headers[b"allow"], b"GET, HEAD, OPTIONS, POST")

        (answer,) = HttpConversation(Route("GET", "/", responding_with(b""))).ask(
            b"DELETE / HTTP/1.1\r\nHost: x\r\n\r\n"
        )
        self.assertEqual((answer.status, answer.headers[b"allow"]), (405, b"GET, HEAD, OPTIONS"))

    def test_longest_path_matches(self):

        async def rest(request: Request) -> Response:
            return Response(request.rest.encode())

        conversation = HttpConversation(
            Route("GET", "/a/*", rest),
            Route("GET", "/a/b/*", responding_with(b"b")),
            Route("GET", "/a/b", responding_with(b"exact")),
        )
        for path, status, body in (
            (b"/a/x%20y/%C3%BC%2F", 200, b"x y/\xc3\xbc/"),
            (b"/a/b/c", 200, b"b"),
            (b"/a/b", 200, b"exact"),
            (b"/%61/b", 200, b"exact"),
            (b"/a/%FF", 400, b"the path is not UTF-8\n"),
            (b"/a", 404, None),
        ):
            (answer,) = conversation.ask(b"GET %b HTTP/1.1\r\nHost: x\r\n\r\n" % path)
            self.assertEqual((answer.status, answer.body if body else None), (status, body), path)

    def test_refusals_of_a_route(self):
        """A route's error format also applies to the errors that the server generates for it."""

        def short(refused: HttpError) -> Response:
            return Response(b"no", refused.status)

        conversation = HttpConversation(Route("POST", "/mirror", mirror, RouteLimits(body_bytes_max=3), short))
        for request, status in ((b"Content-Length: 4\r\n\r\nabcd", 413), (chunked(b"abcd"), 413)):
            conversation = HttpConversation(Route("POST", "/mirror", mirror, RouteLimits(body_bytes_max=3), short))
            (answer,) = conversation.ask(POST + request)
            self.assertEqual((answer.status, answer.body), (status, b"no"))

        conversation = HttpConversation(Route("POST", "/mirror", mirror, refusal=short))
        (answer,) = conversation.ask(b"PUT /mirror HTTP/1.1\r\nHost: x\r\n\r\n")
        self.assertEqual((answer.status, answer.body), (405, b"no"))

    def test_handler_can_take_over_connection(self):
        taken: list[Any] = []

        async def connect(request: Request) -> Response:
            return Response(status=101, headers=[(b"Upgrade", b"chess")], tunnel=lambda *args: taken.append(args))

        conversation = HttpConversation(Route("GET", "/", connect))
        conversation.transport.feed(GET + b"e4")
        transport, data, lost = taken[0]
        head = conversation.transport.take()
        self.assertIn(b"\r\nUpgrade: chess\r\nConnection: upgrade\r\n\r\n", head)
        self.assertNotIn(b"Content-Length", head)
        self.assertEqual(
            (transport, data, conversation.ends, transport.producer), (conversation.transport, b"e4", 0, None)
        )
        lost()
        self.assertEqual(conversation.ends, 1)


class TimeTests(SynchronousTestCase):
    def test_slow_body_gives_408(self):
        conversation = HttpConversation(Route("POST", "/mirror", mirror, RouteLimits(body_s=3.0)))
        conversation.transport.feed(POST + b"Content-Length: 100\r\n\r\n")
        for _ in range(12):
            conversation.transport.feed(b"x")
            conversation.pass_time(0.3)
        (answer,) = conversation.ask(b"")
        self.assertEqual(answer.status, 408)

    def test_steady_body_may_exceed_timeout(self):
        conversation = HttpConversation(Route("POST", "/mirror", mirror, RouteLimits(body_s=None)), idle_s=3.0)
        conversation.transport.feed(POST + b"Content-Length: 100\r\n\r\n")
        for _ in range(99):
            conversation.transport.feed(b"x")
            conversation.pass_time(0.3)
        self.assertEqual(conversation.transport.value(), b"")
        conversation.pass_time(3)
        self.assertEqual(conversation.ask(b"")[0].status, 408)

    def test_slow_handler_is_cancelled(self):
        later = DeferredHandler()
        conversation = HttpConversation(Route("GET", "/", later, RouteLimits(answer_s=3.0)))
        conversation.transport.feed(GET)
        conversation.pass_time(2.5)
        self.assertEqual(conversation.transport.value(), b"")

        conversation.pass_time(1)
        (answer,) = conversation.ask(b"")
        self.assertEqual((answer.status, answer.headers[b"connection"]), (503, b"close"))
        self.assertIsInstance(later.answers[0].result, type(None))

    def test_disconnect_cancels_handler(self):
        source = Source(1, wait=Deferred())
        cancelled: list[bool] = []

        async def wait(request: Request) -> Response:
            try:
                await Deferred()
            except CancelledError:
                cancelled.append(True)
                raise
            raise AssertionError

        async def give(request: Request) -> Response:
            return Response(source.give())

        for handler in (wait, give):
            conversation = HttpConversation(Route("GET", "/", handler))
            conversation.transport.feed(GET)
            conversation.transport.lose()
            self.assertEqual((conversation.ends, len(conversation.wheel)), (1, 0))
        self.assertEqual((cancelled, source.closed, self.flushLoggedErrors()), ([True], True, []))

    def test_closed_connection_has_no_reference_cycles(self):

        def count_live_objects() -> int:
            return sum(
                issubclass(type(obj), HttpConnection | HttpExchange | Request | RequestBody) for obj in gc.get_objects()
            )

        gc.collect()
        gc.disable()
        self.addCleanup(gc.enable)
        before = count_live_objects()

        conversation = HttpConversation(MIRROR)
        conversation.ask(POST + b"Content-Length: 5\r\n\r\n")
        self.assertEqual(conversation.ask(b"hello" + GET)[0].status, 200)
        self.assertEqual(count_live_objects(), before + 1)

        conversation.transport.lose()
        # Break the fixture's own reference cycle.
        conversation.transport.protocol = None
        del conversation.connection
        self.assertEqual(count_live_objects(), before)

    def test_client_that_takes_nothing(self):
        """A client that stops reading is disconnected, but a slow reader is not."""

        async def give(request: Request) -> Response:
            return Response(Source(300).give())

        conversation = HttpConversation(Route("GET", "/", give), idle_s=3.0)
        conversation.transport.feed(GET)
        for _ in range(5):
            conversation.transport.producer.pauseProducing()
            conversation.pass_time(2.5)
            conversation.transport.producer.resumeProducing()
        self.assertEqual(conversation.transport.ended, "")

        conversation.transport.producer.pauseProducing()
        conversation.pass_time(3.5)
        self.assertEqual((conversation.transport.ended, conversation.ends), ("aborted", 1))

    def test_rejected_client_that_stays_is_aborted(self):
        conversation = HttpConversation(idle_s=3.0)
        self.assertEqual(conversation.status(b"nonsense\r\n\r\n"), 501)
        self.assertEqual((conversation.transport.ended, conversation.refused), ("lost", 1))
        for _ in range(80):
            conversation.clock.advance(0.05)
        self.assertEqual(conversation.transport.ended, "aborted")
