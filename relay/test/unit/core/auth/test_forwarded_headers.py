"""Tests which of a client's headers and cookies reach the auth webhook."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.auth import Auth, CallOut
from relay.config.listener import WebSocket
from relay.http.client_address import passes_origin_check
from relay.test.support.fixtures.centrifuge import PATH
from relay.test.support.fixtures.configured_core import ConfiguredCore
from relay.test.support.fixtures.listener import MASK, ListenerHarness, request_head
from relay.util.header_filter import HeaderFilter
from relay.wire.websocket import TEXT, client_frame


class ForwardingTests(SynchronousTestCase):
    def log_in(self, origin="https://app.example"):
        webhook = CallOut(url="http://127.0.0.1:1/", secret="own", cookies=("id",), headers=("X-A", "Authorization"))
        self.node = ConfiguredCore(Config(auth=Auth(http=(webhook,))))
        listener = ListenerHarness("centrifuge", "websocket", websocket=WebSocket(origins=("*", "https://app.example")))
        listener.listener_context.gate = self.node.core.gate
        listener.listener_context.header_filter = HeaderFilter(["Cookie", "X-A", "X-B", "Authorization"])

        headers = {"Origin": origin, "Cookie": "xid=1; id=2", "X-A": "a", "X-B": "b", "Authorization": "client"}
        self.transport = listener.connect()
        self.transport.feed(request_head(PATH, "", headers))
        self.transport.feed(client_frame(TEXT, b'{"id": 1, "connect": {}}', MASK))

    def forwarded(self, name):
        _, _, headers, _ = self.node.agent.seen[-1]
        return headers.getRawHeaders(name)

    def test_only_listed_names_are_forwarded(self):
        self.log_in()
        self.assertEqual([self.forwarded(name) for name in ("Cookie", "X-A", "X-B")], [["id=2"], ["a"], None])

    def test_client_cannot_replace_the_secret(self):
        self.log_in()
        self.assertEqual(self.forwarded("Authorization"), ["Bearer own"])

    def test_wildcard_origin_gets_no_cookies(self):
        self.log_in("https://other.example")
        self.assertIsNone(self.forwarded("Cookie"))

    def test_later_token_is_checked_without_cookies(self):
        self.log_in()
        self.node.respond(user="ann")
        self.transport.feed(client_frame(TEXT, b'{"id": 2, "refresh": {"token": "t"}}', MASK))
        self.assertIsNone(self.forwarded("Cookie"))

    def test_request_without_origin_is_judged_by_fetch_metadata(self):
        self.assertFalse(passes_origin_check([(b"sec-fetch-site", b"cross-site")], ["*"]))
        self.assertTrue(passes_origin_check([(b"sec-fetch-site", b"same-origin")], []))
