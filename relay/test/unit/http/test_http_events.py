"""Tests for server-sent events and conditional requests for files."""

from __future__ import annotations

from collections.abc import AsyncGenerator

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.http.message import Response
from relay.http.request import Request
from relay.http.site import Route
from relay.http.sse import HEARTBEAT, ServerSentEvent, encode, events
from relay.http.static_memory import file
from relay.test.support.fixtures.http import HttpConversation


class EventTests(SynchronousTestCase):
    def test_text_cannot_inject_event_fields(self):
        self.assertEqual(encode(ServerSentEvent("one")), b"data: one\n\n")
        self.assertEqual(
            encode(ServerSentEvent("a\nid: 9\r\n\rb", "7", "news", 250)),
            b"event: news\nid: 7\nretry: 250\ndata: a\ndata: id: 9\ndata: \ndata: b\n\n",
        )
        for event in (ServerSentEvent("", "1\n2"), ServerSentEvent("", "", "a\rb"), ServerSentEvent("", "\0")):
            self.assertRaises(ValueError, encode, event)

    def test_events_are_flushed_immediately(self):
        pending: list[Deferred[str]] = []
        closed: list[bool] = []

        async def source() -> AsyncGenerator[ServerSentEvent]:
            try:
                while True:
                    pending.append(Deferred())
                    yield ServerSentEvent(await pending[-1])
            finally:
                closed.append(True)

        async def follow(request: Request) -> Response:
            return events(source(), heartbeat_s=3.0)

        conversation = HttpConversation(Route("GET", "/", follow), idle_s=1.0)
        conversation.transport.feed(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        head = conversation.transport.take()
        self.assertIn(b"Content-Type: text/event-stream\r\n", head)

        pending[-1].callback("one")
        self.assertEqual(conversation.transport.take(), b"b\r\ndata: one\n\n\r\n")

        conversation.pass_time(6.5)
        self.assertEqual(conversation.transport.take(), b"%x\r\n%b\r\n" % (len(HEARTBEAT), HEARTBEAT) * 2)

        conversation.transport.lose()
        self.assertEqual((closed, self.flushLoggedErrors()), ([True], []))


class FileTests(SynchronousTestCase):
    def test_current_version_gets_no_body(self):
        conversation = HttpConversation(Route("GET", "/", file(b"text", "text/plain", [(b"X-A", b"b")])))
        get = b"GET / HTTP/1.1\r\nHost: x\r\n%b\r\n"
        (answer,) = conversation.ask(get % b"")
        tag = answer.headers[b"etag"]
        self.assertEqual((answer.status, answer.body, answer.headers[b"x-a"]), (200, b"text", b"b"))

        for if_none_match, status in (
            (tag, 304),
            (b'"other", ' + tag, 304),
            (b"W/" + tag, 304),
            (b"*", 304),
            (b'"other"', 200),
            (tag[1:-1], 200),
        ):
            (answer,) = conversation.ask(get % (b"If-None-Match: %b\r\n" % if_none_match))
            self.assertEqual((answer.status, answer.headers[b"etag"]), (status, tag), if_none_match)
            self.assertEqual(answer.body, b"text" if status == 200 else b"")
