"""Tests for HTTP on a listener: routing, limits and the upgrade to WebSocket."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Http, Timing
from relay.http.message import Response
from relay.http.request import Request
from relay.http.site import Route, Site
from relay.protocols.http.server import error_response
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures.http import DeferredHandler, respond_with_host, responding_with
from relay.test.support.fixtures.listener import CLIENT, ListenerHarness, publication, request_head, websocket_frames

GET = b"GET %b HTTP/1.1\r\nHost: relay.example\r\n\r\n"
BODY_BYTES_MAX = 65_536


async def broken(request: Request) -> Response:
    raise ZeroDivisionError("the secret of the page")


class HttpCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.later = DeferredHandler()
        self.site = Site(
            [
                Route("GET", "/", responding_with(b"the page")),
                Route("GET", "/who", respond_with_host),
                Route("GET", "/later", self.later),
                Route("GET", "/broken", broken),
            ]
        )
        self.door = self.listener()

    def listener(self, *protocols: str, **options: Any) -> ListenerHarness:
        options.setdefault("http", Http(idle_timeout_s=5.0, request_bytes_max=2000))
        options.setdefault("timing", Timing(handshake_timeout_s=3.0))
        return ListenerHarness(*(protocols or ("http", "websocket")), site=self.site, **options)

    def get(self, transport: WireTransport, path: bytes = b"/") -> bytes:
        transport.feed(GET % path)
        return transport.take()


class HttpTests(HttpCase):
    def test_response_does_not_reveal_server_software(self):
        response = self.get(self.door.connect())
        self.assertTrue(
            response.startswith(b"HTTP/1.1 200 OK\r\n") and response.endswith(b"\r\n\r\nthe page"), response
        )
        self.assertIn(b"Server: relay\r\n", response)

    def test_request_may_arrive_byte_by_byte(self):
        transport = self.door.connect()
        transport.feed(GET % b"/", step=1)
        self.assertIn(b"the page", transport.take())

    def test_empty_lines_may_precede_first_request(self):
        for lines in (b"\r\n", b"\r\n\r\n"):
            for step in (0, 1):
                transport = self.listener("http", "relay").connect()
                transport.feed(lines + GET % b"/", step=step)
                self.assertTrue(transport.take().startswith(b"HTTP/1.1 200 "))

    def test_empty_line_may_precede_websocket_handshake(self):
        transport = self.door.connect()
        transport.feed(b"\r\n" + request_head())
        self.assertTrue(transport.take().startswith(b"HTTP/1.1 101 "))

    def test_word_typed_after_empty_line_gets_help(self):
        transport = self.listener("http", "relay").connect()
        transport.feed(b"\r\n")
        transport.feed(b"help\r\n")
        self.assertTrue(transport.take().startswith(b"this is relay"))

    def test_idle_connection_outlasts_load_balancer(self):
        """Balancers reuse an idle connection for 60 seconds, and answer 502 if the server closes it first."""
        door = self.listener(http=Http())
        transport = door.connect()
        self.get(transport)
        door.pass_time(65)
        self.assertIn(b"the page", self.get(transport))
        door.pass_time(76)
        self.assertEqual(door.listener_context.open, 0)

    def test_connection_serves_several_requests(self):
        transport = self.door.connect()
        for _ in range(3):
            self.assertIn(b"the page", self.get(transport))
        transport.feed(GET % b"/" + GET % b"/who")
        self.assertTrue(transport.take().endswith(CLIENT.host.encode()))
        self.assertEqual(self.door.listener_context.open, 1)

    def test_missing_page_is_404_and_failure_is_500(self):
        transport = self.door.connect()
        self.assertIn(b" 404 ", self.get(transport, b"/nothing"))
        response = self.get(transport, b"/broken")
        self.assertIn(b" 500 ", response)
        self.assertNotIn(b"secret", response)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_closed_connection_is_not_counted(self):
        transport = self.door.connect()
        self.get(transport)
        self.door.pass_time(4.0)
        self.assertEqual((transport.ended, self.door.listener_context.expired), ("", 0))
        transport.lose()
        self.assertEqual(self.door.listener_context.open, 0)

    def test_idle_connection_is_closed(self):
        transport = self.door.connect()
        self.get(transport)
        self.door.pass_time(4.0)
        self.get(transport)
        self.door.pass_time(4.5)
        self.assertEqual(transport.ended, "")

        self.door.pass_time(1.0)
        self.assertEqual((transport.ended, self.door.listener_context.open), ("lost", 0))

    def test_slow_second_request_times_out(self):
        transport = self.door.connect()
        self.get(transport)
        for byte in GET % b"/":
            transport.feed(bytes([byte]))
            self.door.pass_time(0.4)
        self.assertEqual((transport.ended, transport.value()), ("lost", b""))

    def test_slow_response_does_not_time_out(self):
        """The idle timeout does not apply while a handler is running."""
        transport = self.door.connect()
        self.get(transport, b"/later")
        self.door.pass_time(20)
        self.later.answers[0].callback(Response(b"at last"))
        self.assertIn(b"at last", transport.take())

    def test_oversized_headers_are_refused(self):
        large = b"GET / HTTP/1.1\r\nX: " + b"x" * 3000 + b"\r\n\r\n"
        transport = self.door.connect()
        transport.feed(large)
        self.assertEqual((transport.take()[:13], transport.ended), (b"HTTP/1.1 431 ", "lost"))

        transport = self.door.connect()
        self.get(transport)
        transport.feed(large)
        self.assertEqual(transport.ended, "lost")

    def test_unread_body_is_skipped_or_refused(self):
        for fields, status in (
            (b"Content-Length: 5\r\n\r\nhello", b"405"),
            (b"Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n", b"405"),
            (b"Content-Length: %d\r\n\r\n" % (BODY_BYTES_MAX + 1) + b"x" * 100, b"413"),
            (b"Content-Length: -1\r\n\r\n", b"400"),
            (b"Content-Length: 5\r\nContent-Length: 6\r\n\r\nhello!", b"400"),
            (b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\nhello", b"400"),
        ):
            transport = self.door.connect()
            transport.feed(b"POST /who HTTP/1.1\r\nHost: x\r\n" + fields)
            self.assertEqual(transport.take()[9:12], status, fields)
            # A 413 half-closes the connection, so that a client that is still sending can read the response.
            self.assertEqual(transport.ended, {b"405": "", b"413": "half", b"400": "lost"}[status])
            transport.feed(GET % b"/")
            self.assertEqual(b"the page" in transport.take(), status == b"405")

    def test_input_after_refused_body_is_ignored(self):
        """TLS keeps delivering data until the peer has closed too."""
        transport = self.door.connect()
        protocol = transport.protocol
        transport.feed(b"POST /who HTTP/1.1\r\nHost: x\r\nContent-Length: 999999\r\n\r\n")
        protocol = transport.protocol
        transport.take()
        protocol.dataReceived(b"x" * 100 + GET % b"/")
        self.assertEqual(transport.value(), b"")

    def test_input_after_bad_request_is_ignored(self):
        transport = self.door.connect()
        self.get(transport)
        protocol = transport.protocol
        transport.feed(b"GET nonsense\r\n\r\n")
        self.assertEqual((transport.take()[9:12], transport.ended), (b"400", "lost"))
        protocol.dataReceived(b"Host: x\r\n\r\n" + GET % b"/")
        self.assertEqual(transport.value(), b"")

    def test_internal_error_closes_connection(self):
        transport = self.door.connect()
        self.get(transport)
        transport.protocol.factory.site = None
        transport.feed(GET % b"/")
        self.assertEqual((len(self.flushLoggedErrors(AttributeError)), transport.ended), (1, "aborted"))

    def test_unread_responses_pause_pipelined_requests(self):
        transport = self.door.connect()
        self.get(transport)
        transport.producer.pauseProducing()
        transport.feed(GET % b"/" * 10)
        self.assertEqual((transport.take(), transport.producerState), (b"", "producing"))

        transport.feed(GET % b"/" * 2000)
        self.assertEqual((transport.take(), transport.producerState), (b"", "paused"))

        transport.producer.resumeProducing()
        self.door.pass_time(1)
        self.assertEqual(transport.take().count(b"the page"), 2010)
        self.assertEqual(transport.producerState, "producing")

    def test_error_is_a_complete_response(self):
        self.assertEqual(
            error_response(426, "ü", [("Upgrade", "websocket")]),
            b"HTTP/1.1 426 Upgrade Required\r\nUpgrade: websocket\r\nContent-Type: text/plain; charset=utf-8\r\n"
            b"Content-Length: 3\r\nConnection: upgrade, close\r\n\r\n\xc3\xbc\n",
        )


class WebSocketPathTests(HttpCase):
    def test_plain_request_gets_explanation(self):
        response = self.get(self.door.connect(), b"/ws")
        self.assertIn(b"HTTP/1.1 426 Upgrade Required\r\n", response)
        self.assertIn(b"Upgrade: websocket\r\n", response)

    def test_upgrade_on_other_path_is_refused(self):
        transport = self.door.connect()
        transport.feed(request_head("/"))
        self.assertIn(b" 404 ", transport.take())

    def test_upgrade_works_after_requests(self):
        """Proxies reuse their connections."""
        transport = self.door.connect()
        self.get(transport)
        transport.feed(request_head())
        self.assertIn(b"HTTP/1.1 101 ", transport.take())
        transport.feed(websocket_frames(publication("one"), publication("two")))
        self.assertEqual(self.door.gate.last.names, ["one", "two"])

        self.door.pass_time(20)
        self.assertEqual((transport.ended, self.door.listener_context.open), ("", 1))
        transport.lose()
        self.assertEqual(self.door.listener_context.open, 0)

    def test_bad_handshake_after_requests_is_http_error(self):
        transport = self.door.connect()
        self.get(transport)
        transport.feed(request_head(headers={"Sec-WebSocket-Key": None}))
        self.assertIn(b"HTTP/1.1 400 ", transport.take())
        self.assertEqual(transport.ended, "lost")

    def test_websocket_only_listener_explains_itself(self):
        transport = ListenerHarness("websocket").connect()
        transport.feed(GET % b"/")
        self.assertIn(b"HTTP/1.1 426 ", transport.take())
