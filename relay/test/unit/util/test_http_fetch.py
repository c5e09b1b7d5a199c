"""Tests for HTTP requests whose responses are oversized or missing."""

from types import SimpleNamespace

from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import ConnectionAborted, ConnectionDone
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.client import Agent, HTTPConnectionPool

from relay.util.http_fetch import TOO_LARGE, FetchFailed, fetch

BYTES_MAX = 10


def response(body, length):
    return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (length, body)


class FetchCase(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.connections = []
        endpoints = SimpleNamespace(endpointForURI=lambda uri: SimpleNamespace(connect=self.connect))
        self.agent = Agent.usingEndpointFactory(self.clock, endpoints, HTTPConnectionPool(self.clock))

    def connect(self, factory):
        protocol = factory.buildProtocol(None)
        protocol.makeConnection(StringTransport(lenient=True))
        self.connections.append(protocol)
        return succeed(protocol)

    def post(self):
        limits = {"timeout_s": 60, "bytes_max": BYTES_MAX}
        return Deferred.fromCoroutine(
            fetch(self.agent, self.clock, b"POST", "http://service/", headers={}, body=b"", **limits)
        )


class MissingResponseTests(FetchCase):
    def test_silence_is_called_a_timeout(self):
        request = self.post()
        self.clock.advance(60)
        self.connections[0].connectionLost(Failure(ConnectionAborted()))
        self.assertEqual(self.failureResultOf(request, FetchFailed).getErrorMessage(), "timed out after 60 s")

    def test_closed_connection_is_named(self):
        request = self.post()
        self.connections[0].connectionLost(Failure(ConnectionDone()))
        text = self.failureResultOf(request, FetchFailed).getErrorMessage()
        self.assertEqual(text, "ConnectionDone: Connection was closed cleanly.")


class OversizedResponseTests(FetchCase):
    def receive_oversized(self, length):
        request = self.post()
        self.connections[0].dataReceived(response(bytes(BYTES_MAX + 1), length))
        self.assertIn(TOO_LARGE, self.successResultOf(request).problem)

    def test_next_request_is_not_sent_on_a_closing_connection(self):
        self.receive_oversized(BYTES_MAX + 1)
        request = self.post()
        self.clock.advance(0)
        self.assertFalse(self.connections[-1].transport.disconnecting)
        self.connections[-1].dataReceived(response(b"ok", 2))
        self.assertEqual(self.successResultOf(request).body, b"ok")

    def test_rest_of_the_response_is_not_awaited(self):
        self.receive_oversized(1_000_000)
        self.clock.advance(0)
        self.assertTrue(self.connections[0].transport.disconnecting)
