"""Tests tunnels through a proxy that misbehaves. ``test_egress_proxy`` uses a real one."""

from types import SimpleNamespace

from twisted.internet.defer import CancelledError, succeed
from twisted.internet.error import ConnectionDone
from twisted.internet.protocol import Factory
from twisted.internet.task import Clock
from twisted.internet.testing import AccumulatingProtocol, StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from relay.util.http_tunnel import ANSWER_TIMEOUT_S, ProxyError, TunnelEndpoint
from relay.wire.http_connect import HEAD_BYTES_MAX


class TunnelTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.transport = StringTransport()
        factory = Factory.forProtocol(AccumulatingProtocol)
        factory.protocolConnectionMade = None
        endpoint = TunnelEndpoint(self.clock, SimpleNamespace(connect=self.accept), "shop.test:443", "")
        self.connecting = endpoint.connect(factory)

    def accept(self, factory):
        self.tunnel = factory.buildProtocol(None)
        self.tunnel.makeConnection(self.transport)
        return succeed(self.tunnel)

    def assert_aborted(self, error_type=ProxyError):
        self.failureResultOf(self.connecting, error_type)
        self.assertTrue(self.transport.disconnected)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_response_may_arrive_in_pieces_and_with_data(self):
        self.tunnel.dataReceived(b"HTTP/1.1 200 OK\r\n\r")
        self.tunnel.dataReceived(b"\nhello")
        self.assertEqual(self.successResultOf(self.connecting).data, b"hello")

    def test_open_tunnel_has_no_time_limit(self):
        self.tunnel.dataReceived(b"HTTP/1.0 200 OK\r\n\r\n")
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_end_of_the_connection_is_passed_on(self):
        self.tunnel.dataReceived(b"HTTP/1.0 200 OK\r\n\r\n")
        self.tunnel.connectionLost(Failure(ConnectionDone()))
        self.assertTrue(self.successResultOf(self.connecting).closed)

    def test_success_after_a_refusal_is_ignored(self):
        self.tunnel.dataReceived(b"HTTP/1.1 403 Forbidden\r\n\r\n")
        self.tunnel.dataReceived(b"HTTP/1.1 200 OK\r\n\r\n")
        self.assert_aborted()

    def test_other_protocol(self):
        self.tunnel.dataReceived(b"SSH-2.0\r\n\r\n")
        self.assert_aborted()

    def test_endless_response(self):
        self.tunnel.dataReceived(b"HTTP/1.1 200 OK\r\n" + b"x" * HEAD_BYTES_MAX)
        self.assert_aborted()

    def test_silence(self):
        self.clock.advance(ANSWER_TIMEOUT_S)
        self.assert_aborted()

    def test_cancellation(self):
        self.connecting.cancel()
        self.assert_aborted(CancelledError)

    def test_proxy_closes_without_a_response(self):
        self.tunnel.connectionLost(Failure(ConnectionDone()))
        self.failureResultOf(self.connecting, ProxyError)
        self.assertEqual(self.clock.getDelayedCalls(), [])
