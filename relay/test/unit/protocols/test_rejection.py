"""Tests that rejections are explained to the client and logged, with hints for manual and wrong-port connections."""

from __future__ import annotations

import json

from twisted.logger import ILogObserver, LogEvent, LogLevel, formatEvent, globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from relay.config import Limits, WebSocket
from relay.protocols.listener_context import HttpLocation
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.listener import LOCAL, ListenerHarness, echo, open_websocket, request_head
from relay.test.support.fixtures.websocket import compressing_listener
from relay.wire import kinds
from relay.wire.text import decode_json

HTTP_REQUEST = b"GET /console?x=1 HTTP/1.1\r\nUser-Agent: curl\r\nHost: relay.example:8000\r\n\r\n"


class LogCase(SynchronousTestCase):
    """Collects the text of logged warnings in ``warnings``."""

    def setUp(self) -> None:
        self.warnings: list[str] = []

        @implementer(ILogObserver)
        def observe(event: LogEvent) -> None:
            if event["log_level"] is LogLevel.warn:
                self.warnings.append(formatEvent(event))

        globalLogPublisher.addObserver(observe)
        self.addCleanup(globalLogPublisher.removeObserver, observe)


class LimitTests(LogCase):
    def test_limit_is_explained_to_client_and_logged(self) -> None:
        door = ListenerHarness("relay", "http", "websocket", limits=Limits(connections_max=1))
        door.connect()
        responses = []
        for first in (b'{"kind":"hello"}\n', HTTP_REQUEST):
            transport = door.connect()
            transport.feed(first)
            responses.append(transport.take())
            self.assertEqual(transport.ended, "lost")
            transport.lose()

        goodbye = json.loads(responses[0])["body"]
        self.assertEqual((goodbye["name"], goodbye["reconnect"]), ("limit", True))
        self.assertIn("limits.connections_max", goodbye["text"])
        self.assertTrue(responses[1].startswith(b"HTTP/1.1 503 "))
        self.assertEqual((door.listener_context.open, door.listener_context.rejections_open), (1, 0))

        (line,) = self.warnings
        self.assertIn("the node has reached its connection limit (limits.connections_max)", line)

        door.clock.advance(1)
        door.attempt()
        self.assertIn("(and 1 more since the last such line)", self.warnings[1])

    def test_rejected_connections_are_not_kept_long(self) -> None:
        door = ListenerHarness(limits=Limits(connections_max=1))
        door.connect()
        transports = [door.connect() for _ in range(64)]
        self.assertIsNone(door.attempt())
        door.pass_time(2.1)
        self.assertEqual({transport.ended for transport in transports}, {"aborted"})


class WrongPortTests(LogCase):
    def ask(self, door: ListenerHarness, web: HttpLocation | None, local: bool = False) -> bytes:
        door.listener_context.http_location = web
        transport = door.connect(LOCAL) if local else door.connect()
        transport.feed(HTTP_REQUEST)
        self.assertEqual(transport.ended, "lost")
        return transport.take()

    def test_response_points_to_http_port(self) -> None:
        answer = self.ask(ListenerHarness(), HttpLocation("http", 8080, False))
        self.assertTrue(answer.startswith(b"HTTP/1.1 307 "))
        self.assertIn(b"\r\nLocation: http://relay.example:8080/console?x=1\r\n", answer)
        self.assertIn(b"this port speaks relay's own protocol, not HTTP", answer)

        inside = HttpLocation("http", 1, True)
        for web, local, status in ((None, False, 400), (inside, False, 400), (inside, True, 307)):
            self.assertTrue(self.ask(ListenerHarness(), web, local).startswith(b"HTTP/1.1 %d " % status))


class HandTests(SynchronousTestCase):
    """Input that a person types into ``nc``."""

    def test_typed_words_get_help_once(self) -> None:
        door = ListenerHarness(on_receive=echo)
        transport = door.connect()
        transport.feed(b"help\r\n")
        help_text = transport.take()
        self.assertEqual((help_text.count(b"\n"), transport.ended), (1, ""))
        self.assertIn(b'{"kind":"hello"}', help_text)

        transport.feed(b'{"kind":"hello"}\n')
        self.assertEqual(len(door.gate.connections), 1)

        other = door.connect()
        other.feed(b"help\n")
        other.feed(b"help\n")
        self.assertEqual(other.ended, "lost")
        self.assertEqual(self.connect_and_send(b"\x00\x01\x02\n").take(), b"")

    def test_help_in_a_session(self) -> None:
        door = ListenerHarness(on_receive=echo)
        transport = door.connect()
        transport.feed(b'{"kind":"hello"}\n')
        transport.take()

        for typed in (b"help\n", b"?\r\n"):
            transport.feed(typed)
            door.pass_time(0.1)
            self.assertIn(b'{"kind":"publish"', transport.take())

        transport.feed(b'{"kind":"ping","seq":7}\n')
        door.pass_time(0.1)
        self.assertIn(b'"seq":7', transport.take())

        transport.feed(b"{help}\n")
        self.assertNotEqual(transport.ended, "")

    def test_empty_first_line_gets_help(self) -> None:
        for typed in (b"\n", b"\r\n"):
            transport = self.connect_and_send(typed)
            self.assertEqual((transport.take().count(b"\n"), transport.ended), (1, ""))

    def connect_and_send(self, data: bytes) -> WireTransport:
        transport = ListenerHarness().connect()
        transport.feed(data)
        return transport

    def test_unknown_kinds_get_suggestions(self) -> None:
        client = Core().connect("ann")
        for kind in (b'"publsh"', b"6", b"0", b"95"):
            text = b'{"kind":%b,"seq":1,"name":"a"}' % kind
            client.connection.receive(decode_json(text))
            (error,) = client.receive()
            actual = (error.kind, error.seq, error.get(kinds.ERROR_CODE), error.get(kinds.ERROR_NAME))
            self.assertEqual(actual, (kinds.ERROR, 1, 12, "unsupported"), text)
            if b"publsh" in text:
                self.assertIn(b"did you mean publish?", error.body)


class RefusalTests(LogCase):
    def test_foreign_origin_is_explained_and_logged(self) -> None:
        door = ListenerHarness("websocket")
        for _ in range(3):
            transport = door.connect()
            transport.feed(request_head(headers={"Origin": "https://shop.example"}))
            self.assertIn(b"websocket.origins", transport.take())
        (line,) = self.warnings
        self.assertIn("pages from https://shop.example may not connect here; websocket.origins", line)

    def test_unusable_compression_offer_is_declined(self) -> None:
        for offer in (
            "permessage-deflate; server_max_window_bits=8",
            "permessage-deflate; unheard_of",
            "x-unknown",
            "permessage-deflate; client_max_window_bits=99, permessage-deflate",
        ):
            for door in (compressing_listener(), ListenerHarness("websocket", websocket=WebSocket())):
                open_websocket(door, headers={"Sec-WebSocket-Extensions": offer})
