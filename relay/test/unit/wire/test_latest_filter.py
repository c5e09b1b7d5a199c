"""Tests that a key keeps receiving ``latest`` frames while other keys use up the counter that they share."""

from unittest.mock import Mock

from twisted.trial.unittest import SynchronousTestCase

from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.message import Message
from relay.wire.quic_link import DATAGRAM_HEAD, QuicLink
from relay.wire.udp_link import ReceiveState

QUIET_KEY = 1


class QuietKeyTests(SynchronousTestCase):
    def check(self, accepts, busy_key):
        self.assertTrue(accepts(QUIET_KEY, 1))
        self.assertTrue(all(accepts(busy_key, number) for number in range(2, 40_000)))
        self.assertTrue(accepts(QUIET_KEY, 40_001))
        self.assertFalse(accepts(QUIET_KEY, 40_000))

    def test_udp(self):
        received = ReceiveState()
        self.check(lambda key, number: received.is_latest(key << 16 | number), busy_key=2)

    def test_quic_counts_datagrams_without_a_key(self):
        messages = []
        link = QuicLink(Mock(), Mock(apart=messages.append))
        frame = encode_frame(Message(kinds.PUSH, "position", flags=kinds.UNRELIABLE))

        def accepts(key, number):
            messages.clear()
            link._handle_datagram(DATAGRAM_HEAD.pack(number, key) + frame)
            return bool(messages)

        self.check(accepts, busy_key=0)
