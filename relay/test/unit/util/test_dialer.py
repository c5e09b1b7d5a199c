"""Tests how the dialer looks a name up and chooses among its addresses."""

from types import SimpleNamespace

from twisted.internet.error import ConnectingCancelledError, ConnectionRefusedError, DNSLookupError
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.testing import MemoryReactorClock, StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from relay.config._server_address import ServerAddress, parse_endpoint
from relay.util.dialer import ATTEMPT_DELAY_S, LOOKUP_TIMEOUT_S, dialer_for


class DialerTests(SynchronousTestCase):
    def setUp(self):
        self.reactor = MemoryReactorClock()
        self.lookups = []
        self.reactor.nameResolver = SimpleNamespace(resolveHostName=lambda *lookup: self.lookups.append(lookup))

    def dial(self, address=None, *ips):
        connecting = dialer_for(self.reactor, address or ServerAddress("db", 1)).connect(Factory.forProtocol(Protocol))
        if ips:
            self.answer(*ips)
        return connecting

    def answer(self, *ips):
        receiver, _ = self.lookups[-1]
        for ip in ips:
            receiver.addressResolved(SimpleNamespace(host=ip))
        receiver.resolutionComplete()

    def attempted_ips(self):
        return [ip for ip, *_ in self.reactor.tcpClients]

    def accept(self, index):
        self.reactor.tcpClients[index][2].buildProtocol(None).makeConnection(StringTransport())

    def refuse(self, index):
        self.reactor.tcpClients[index][2].clientConnectionFailed(None, Failure(ConnectionRefusedError()))

    def test_next_address_is_tried_while_the_first_is_silent(self):
        self.dial(None, "2001:db8::1", "192.0.2.1")
        self.assertEqual(self.attempted_ips(), ["2001:db8::1"])
        self.reactor.advance(ATTEMPT_DELAY_S)
        self.assertEqual(self.attempted_ips(), ["2001:db8::1", "192.0.2.1"])

    def test_address_families_take_turns(self):
        self.dial(None, "2001:db8::1", "2001:db8::2", "2001:db8::3", "192.0.2.1")
        self.reactor.pump([ATTEMPT_DELAY_S] * 3)
        self.assertEqual(self.attempted_ips(), ["2001:db8::1", "192.0.2.1", "2001:db8::2", "2001:db8::3"])

    def test_first_connection_ends_the_other_attempts(self):
        connecting = self.dial(None, "192.0.2.1", "192.0.2.2", "192.0.2.3")
        self.reactor.advance(ATTEMPT_DELAY_S)
        self.accept(1)
        self.assertIsInstance(self.successResultOf(connecting), Protocol)
        self.assertTrue(self.reactor.connectors[0].stoppedConnecting)
        self.assertEqual(self.reactor.getDelayedCalls(), [])

    def test_fails_only_when_every_address_has_failed(self):
        connecting = self.dial(None, "192.0.2.1", "192.0.2.2")
        self.reactor.advance(ATTEMPT_DELAY_S)
        self.refuse(1)
        self.assertNoResult(connecting)
        self.refuse(0)
        self.failureResultOf(connecting, ConnectionRefusedError)

    def test_tcp_endpoint_string_still_reaches_the_ipv4_address(self):
        self.dial(parse_endpoint("tcp:db:1"), "2001:db8::1", "192.0.2.1")
        self.assertEqual(self.attempted_ips(), ["192.0.2.1"])

    def test_options_of_an_endpoint_string_apply(self):
        self.dial(parse_endpoint("tcp:192.0.2.1:1:timeout=20:bindAddress=192.0.2.9"))
        *_, timeout_s, source = self.reactor.tcpClients[0]
        self.assertEqual((timeout_s, source), (20, ("192.0.2.9", 0)))

    def test_international_name_is_encoded(self):
        self.dial(ServerAddress("straße.example", 1))
        self.assertEqual(self.lookups[0][1], "xn--strae-oqa.example")

    def test_malformed_name_fails_at_once(self):
        self.failureResultOf(self.dial(ServerAddress("a..b", 1)), DNSLookupError)

    def test_name_without_addresses(self):
        connecting = self.dial()
        self.answer()
        self.failureResultOf(connecting, DNSLookupError)

    def test_lookup_times_out(self):
        connecting = self.dial()
        self.reactor.advance(LOOKUP_TIMEOUT_S)
        self.failureResultOf(connecting, DNSLookupError)

    def test_cancelled_lookup_ignores_its_answer(self):
        connecting = self.dial()
        connecting.cancel()
        self.answer("192.0.2.1")
        self.failureResultOf(connecting, ConnectingCancelledError)
        self.assertEqual((self.attempted_ips(), self.reactor.getDelayedCalls()), ([], []))

    def test_cancelling_ends_every_attempt(self):
        connecting = self.dial(None, "192.0.2.1", "192.0.2.2", "192.0.2.3")
        self.reactor.advance(ATTEMPT_DELAY_S)
        connecting.cancel()
        self.failureResultOf(connecting, ConnectingCancelledError)
        self.assertEqual([connector.stoppedConnecting for connector in self.reactor.connectors], [True, True])
        self.assertEqual(self.reactor.getDelayedCalls(), [])
