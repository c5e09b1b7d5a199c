"""Tests for the direct path's reliability and congestion control, on simulated links."""

import random

from twisted.trial.unittest import SynchronousTestCase

from relay.errors import RemoteProtocolError
from relay.test.support.faults.bottleneck import MTU, Bottleneck, Flow, Link
from relay.wire.kcp._paced_sender import TIMEOUTS_MAX
from relay.wire.kcp._paced_stream import WINDOW_SEGMENTS, PacedStream
from relay.wire.kcp.machine import Kcp
from relay.wire.kcp.options import PROFILES
from relay.wire.kcp.segment import HEADER, MASK, PUSH

DATA = random.Random(1).randbytes(100_000)


class CongestionTests(SynchronousTestCase):
    def test_long_path_is_filled_within_two_seconds(self):
        path = Bottleneck(bytes_per_ms=6250, delay_ms=75)
        path.run(2000)
        self.assertGreater(path.run(1000)[0], 0.9)

    def test_random_loss_does_not_slow_the_sender(self):
        path = Bottleneck(bytes_per_ms=2500, delay_ms=20, loss=0.01)
        self.assertGreater(path.run(3000)[0], 0.85)

    def test_busy_host_keeps_its_rate(self):
        path = Bottleneck(step_ms=25, bytes_per_ms=1500, delay_ms=50)
        path.run(2000)
        self.assertGreater(path.run(2000)[0], 0.9)

    def test_deep_queue_is_not_filled(self):
        path = Bottleneck(bytes_per_ms=250, delay_ms=20, queue_ms=5000)
        self.assertGreater(path.run(25_000)[0], 0.9)
        self.assertLess(path.forward.busy_until - path.now, 100)

    def test_sender_slows_down_with_the_link(self):
        path = Bottleneck(bytes_per_ms=1000, delay_ms=20)
        path.run(1000)
        path.forward.bytes_per_ms = 100
        path.run(2000)

        path.forward.sent_bytes = 0
        path.run(2000)
        self.assertApproximates(path.forward.sent_bytes / 2000, 100, tolerance=15)

    def test_sender_speeds_up_with_the_link(self):
        path = Bottleneck(bytes_per_ms=200, delay_ms=20)
        path.run(2000)
        path.forward.bytes_per_ms = 800
        path.run(4000)
        self.assertGreater(path.run(1000)[0], 0.9)

    def test_later_flow_gets_a_share(self):
        path = Bottleneck(bytes_per_ms=500, delay_ms=20)
        path.run(2000)
        path.flows.append(Flow())
        self.assertGreater(min(path.run(10_000)), 0.25)


class ReferenceEnd:
    """Plain KCP, with the methods of ``PacedStream``."""

    def __init__(self):
        self.kcp = Kcp(0, PROFILES["bulk"], MTU)
        self.flush = self.kcp.flush

    def receive(self, payload, now):
        self.kcp.input(payload, now)
        return list(iter(self.kcp.receive, None))


class ReliabilityTests(SynchronousTestCase):
    def setUp(self):
        self.stream = PacedStream(MTU)
        self.stream.sender.write(DATA)

    def assert_exchanges_data(self, peer):
        """Run both ends over a link that loses and reorders datagrams, while the timestamps wrap around."""
        link = Link(bytes_per_ms=1000, delay_ms=10, loss=0.15, jitter_ms=30)
        received = {self.stream: b"", peer: b""}
        for now in range(MASK - 200, MASK + 30_000, 10):
            link.send(self.stream.flush(now), peer, now)
            link.send(peer.flush(now), self.stream, now)
            for end, payload in link.take_arrivals(now):
                received[end] += b"".join(end.receive(payload, now))
        self.assertTrue(list(received.values()) == [DATA, DATA])
        self.assertEqual((self.stream.sender.queued_bytes, self.stream.sender.next_timer()), (0, None))

    def test_data_survives_loss_and_reordering(self):
        peer = PacedStream(MTU)
        peer.sender.write(DATA)
        self.assert_exchanges_data(peer)

    def test_interoperates_with_plain_kcp(self):
        peer = ReferenceEnd()
        peer.kcp.send(DATA)
        self.assert_exchanges_data(peer)

    def test_silent_peer_gets_one_segment_per_timeout(self):
        sender = self.stream.sender
        for now in range(10):
            self.stream.flush(now)

        for _ in range(TIMEOUTS_MAX):
            self.assertFalse(sender.is_dead)
            self.assertEqual(len(self.stream.flush(sender.next_timer())), 1)
        self.assertTrue(sender.is_dead)

    def test_truncated_segment_is_rejected(self):
        payload = self.stream.flush(0)[0]
        for size in (10, len(payload) - 1):
            self.assertRaises(RemoteProtocolError, PacedStream(MTU).receive, payload[:size], 0)

    def test_segment_beyond_the_window_is_not_acknowledged(self):
        receiver = PacedStream(MTU)
        receiver.receive(HEADER.pack(0, PUSH, 0, 32, 0, WINDOW_SEGMENTS, 0, 1) + b"x", now=0)
        self.assertEqual(receiver.flush(0), [])
