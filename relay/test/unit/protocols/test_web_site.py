"""Tests how a listener that ``twisted.web`` serves closes idle connections."""

from twisted.logger import capturedLogs
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.http import HTTPChannel
from twisted.web.resource import Resource

from relay.config import Http
from relay.protocols.http.web_site import WebSiteServer
from relay.test.support.fixtures.listener import ListenerHarness

IDLE_S = 5.0


class IdleConnectionTests(SynchronousTestCase):
    def setUp(self):
        listener = ListenerHarness("http", http=Http(idle_timeout_s=IDLE_S))
        listener.listener_context.http = WebSiteServer(listener.listener_context, Resource(), lambda: 1000)
        self.clock = listener.clock
        self.transport = listener.connect()
        self.transport.feed(b"GET / HTTP/1.1\r\nHost: relay.example\r\n\r\n")

    def test_it_is_closed_without_a_line_in_the_log(self):
        with capturedLogs() as events:
            self.clock.advance(IDLE_S)
            self.transport.settle()
            self.clock.advance(HTTPChannel.abortTimeout)
        self.assertEqual((self.transport.ended, events), ("lost", []))

    def test_it_is_aborted_if_it_does_not_close(self):
        self.clock.advance(IDLE_S)
        self.clock.advance(HTTPChannel.abortTimeout)
        self.assertEqual(self.transport.ended, "aborted")
