"""Tests for UDP clients whose address changes, without sockets."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.listener import publication
from relay.test.support.fixtures.udp import AWAY, HOME, Client, UdpHarness
from relay.wire.binary import encode_frame, encode_stream


class MigrationTests(SynchronousTestCase):
    def test_connection_continues_from_new_address(self):
        for secure in (False, True):
            harness = UdpHarness(secure=secure)
            client = Client(harness)
            client.send(publication("home"))

            client.place = AWAY
            client.send(publication("away"))
            client.flush()
            client.send(publication("still"))
            self.assertEqual([frame.name for frame in client.frames], ["home", "away", "still"])
            transport = next(iter(harness.port.connections.values()))
            self.assertEqual(
                (transport.peer_address, transport.needs_validation, harness.port.migration_count), (AWAY, False, 1)
            )

    def test_unverified_address_gets_at_most_triple(self):
        harness = UdpHarness()
        client = Client(harness)
        client.send(publication("home"))
        client.place = AWAY
        client.link.send(encode_frame(publication("away")))
        bytes_in = 0
        for datagram in client.datagrams():
            harness.deliver(datagram, AWAY)
            bytes_in += len(datagram)

        bytes_out = 0
        for _ in range(50):
            harness.peers[0].send(encode_stream(publication("much", b"x" * 1000)))
            harness.clock.advance(0.1)
            bytes_out += sum(map(len, harness.wire.take(AWAY)))
        self.assertLessEqual(bytes_out, 3 * bytes_in)

    def test_an_old_packet_moves_nothing(self):
        for secure in (False, True):
            harness = UdpHarness(secure=secure)
            client = Client(harness)
            client.link.send(encode_frame(publication("one")))
            (old,) = client.datagrams()
            harness.deliver(old)
            harness.deliver(old, AWAY)
            self.assertEqual(next(iter(harness.port.connections.values())).peer_address, HOME)

    def test_a_challenge_that_is_lost(self):
        """The challenge is repeated, so that one lost datagram does not leave the address throttled."""
        harness = UdpHarness()
        client = Client(harness)
        client.send(publication("home"))
        client.place = AWAY
        client.link.send(encode_frame(publication("away")))
        for datagram in client.datagrams():
            harness.deliver(datagram, AWAY)  # the challenge is lost
        transport = next(iter(harness.port.connections.values()))
        self.assertTrue(transport.needs_validation)

        harness.clock.advance(1)
        harness.wire.take()
        client.send(publication("more"))
        client.flush()
        self.assertFalse(transport.needs_validation)

    def test_a_challenge_is_not_answered_for_another(self):
        """Only the token that was sent to the new address validates it."""
        harness = UdpHarness()
        client = Client(harness)
        client.send(publication("home"))
        client.place = AWAY
        client.link.challenge(b"87654321", answer=True)
        client.flush()
        self.assertTrue(next(iter(harness.port.connections.values())).needs_validation)
