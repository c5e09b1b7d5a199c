"""Tests for the UDP connection layer: delivery over an unreliable network, and the datagram format."""

from __future__ import annotations

import heapq
import random
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import FrameTooLarge, RemoteProtocolError
from relay.wire import udp_link, udp_packets
from relay.wire.udp_link import CONTENT, CONTENT_BYTES, UdpLink

MTU = 200


class Network:
    """Two links, joined by a seeded network that loses, duplicates and delays packets."""

    def __init__(
        self,
        seed: int,
        loss: float,
        jitter_s: float,
        duplication: float = 0.0,
        window_max: int = 64,
        delay_s: float = 0.01,
    ) -> None:
        self.delay_s = delay_s
        self.random = random.Random(seed)
        self.loss = loss
        self.duplication = duplication
        self.jitter_s = jitter_s
        self.now = 0.0
        self.links = (UdpLink(MTU, window_max), UdpLink(MTU, window_max))
        self.delivered: tuple[list[tuple[bytes, bool]], list[tuple[bytes, bool]]] = ([], [])
        self.packets = 0
        self._in_transit: list[tuple[float, int, int, bytes]] = []

    def _transmit(self, side: int) -> None:
        for content in self.links[side].transmit(self.now):
            copies = (self.random.random() >= self.loss) + (self.random.random() < self.duplication)
            for _ in range(copies):
                self.packets += 1
                at = self.now + self.delay_s + self.random.random() * self.jitter_s
                heapq.heappush(self._in_transit, (at, self.packets, 1 - side, content))

    def run(self, until: float) -> None:
        """Run the simulation up to the time ``until``."""
        while True:
            for side in (0, 1):
                self._transmit(side)
            timers = [at for link in self.links if (at := link.next_timer()) is not None]
            due = min([*timers, *(packet[0] for packet in self._in_transit[:1])], default=until)
            if due >= until:
                self.now = until
                return
            self.now = max(self.now, due)
            while self._in_transit and self._in_transit[0][0] <= self.now:
                _, _, side, content = heapq.heappop(self._in_transit)
                self.delivered[side].extend(self.links[side].receive(content, self.now))
            for link in self.links:
                link.timer(self.now)


class LinkTests(SynchronousTestCase):
    @given(st.integers(0, 2**32), st.sampled_from((0.0, 0.05, 0.3)), st.sampled_from((0.0, 0.05)), st.integers(1, 200))
    @settings(max_examples=60)
    def test_reliable_frames_arrive_once_in_order(self, seed: int, loss: float, jitter_s: float, count: int):
        network = Network(seed, loss, jitter_s, duplication=0.1)
        sent: tuple[list[bytes], list[bytes]] = ([], [])
        for number in range(count):
            side = network.random.randrange(2)
            frame = b"%d" % number
            sent[side].append(frame)
            network.links[side].send(frame)
            if network.random.random() < 0.2:
                network.run(network.now + network.random.random() * 0.1)
        network.run(network.now + 120)

        for side in (0, 1):
            self.assertEqual(network.delivered[1 - side], [(frame, True) for frame in sent[side]])
            self.assertEqual((len(network.links[side].in_flight), network.links[side].waiting_bytes), (0, 0))
            self.assertIsNone(network.links[side].next_timer())

    def test_unreliable_frames_are_sent_once(self):
        network = Network(1, 0.3, 0.0)
        for number in range(200):
            network.links[0].send_once(b"%d" % number)
            network.run(network.now + 0.01)
        network.run(network.now + 5)
        delivered = [frame for frame, reliable in network.delivered[1] if not reliable]
        self.assertEqual(len(set(delivered)), len(delivered))
        self.assertTrue(100 < len(delivered) < 180, len(delivered))

    def test_only_newer_frames_are_delivered(self):
        network = Network(2, 0.2, 0.2)
        for number in range(300):
            network.links[0].send_latest(b"%d" % number, number % 2)
            network.run(network.now + 0.02)
        network.run(network.now + 5)
        delivered = [int(frame) for frame, _ in network.delivered[1]]
        for stream in (0, 1):
            of_stream = [number for number in delivered if number % 2 == stream]
            self.assertEqual(of_stream, sorted(set(of_stream)))
            self.assertGreater(len(of_stream), 10)

    def test_streams_are_bounded(self):
        link = UdpLink(MTU)
        for number in range(2 * udp_link.STREAMS_MAX):
            link.receive(CONTENT.pack(number + 1, 0, 0, udp_link.LATEST, number << 16), 0.0)
        self.assertEqual(len(link.received.streams), udp_link.STREAMS_MAX)

    def test_window_grows_and_shrinks_with_loss(self):
        network = Network(3, 0.0, 0.0, window_max=128)
        for _ in range(2000):
            network.links[0].send(b"x")
        self.assertEqual(len(network.links[0].transmit(0.0)), udp_link.WINDOW_FIRST)
        network.links[0].timer(1.0)
        self.assertEqual(network.links[0].window, udp_link.WINDOW_MIN)

        network = Network(3, 0.0, 0.0, window_max=128)
        for _ in range(2000):
            network.links[0].send(b"x")
        network.run(2.0)
        self.assertEqual((network.links[0].window, len(network.delivered[1])), (128, 2000))

    def test_idle_costs_nothing(self):
        network = Network(4, 0.0, 0.0)
        network.links[0].send(b"x")
        network.run(1.0)
        before = network.packets
        network.run(100.0)
        self.assertEqual((network.packets, [link.next_timer() for link in network.links]), (before, [None, None]))

    def test_frame_beyond_window_is_not_acknowledged(self):
        link = UdpLink(MTU)
        for place in range(2, 3 * udp_link.WINDOW_MAX):
            link.receive(CONTENT.pack(place, 0, 0, udp_link.RELIABLE, place) + b"x", 0.0)
        self.assertEqual(len(link.received.early), udp_link.WINDOW_MAX - 1)
        self.assertEqual(CONTENT.unpack_from(link.transmit(0.0)[-1])[1], udp_link.WINDOW_MAX)

    def test_loss_is_detected_by_time_at_low_rates(self):
        """A packet counts as lost when a later one is acknowledged and 9/8 of a round trip has passed."""
        sender, receiver = UdpLink(MTU), UdpLink(MTU)
        sender.send(b"first")
        (content,) = sender.transmit(0.0)
        receiver.receive(content, 0.01)
        for answer in receiver.transmit(0.01 + udp_link.ACK_DELAY_S):
            sender.receive(answer, 0.04)

        sender.send(b"lost")
        sender.transmit(1.0)
        sender.send(b"later")
        (content,) = sender.transmit(1.02)
        receiver.receive(content, 1.03)
        for answer in receiver.transmit(1.03):
            sender.receive(answer, 1.04)
        self.assertEqual(sender.transmit(1.04), [])

        due = sender.next_timer()
        assert due is not None
        self.assertTrue(1.04 < due < 1.0 + sender.round_trip.rto_s, due)
        sender.timer(due)
        (again,) = sender.transmit(due)
        self.assertEqual(receiver.receive(again, due), [(b"lost", True), (b"later", True)])
        self.assertEqual((sender.sent_again, sender.window < udp_link.WINDOW_FIRST), (1, True))

    def test_bytes_held_out_of_order(self):
        """The bytes that are buffered for out-of-order frames are limited."""
        link = UdpLink(65_000)
        frame = b"x" * 60_000
        for place in range(2, 50):
            link.receive(CONTENT.pack(place, 0, 0, udp_link.RELIABLE, place) + frame, 0.0)
        self.assertEqual((len(link.received.early), link.received.early_bytes), (4, 240_000))

        for _ in range(2):  # the same place twice counts once
            link.receive(CONTENT.pack(60, 0, 0, udp_link.RELIABLE, 2) + frame, 0.0)
        self.assertEqual(link.received.early_bytes, 240_000)

        delivered = link.receive(CONTENT.pack(61, 0, 0, udp_link.RELIABLE, 1) + frame, 0.0)
        self.assertEqual((len(delivered), link.received.early_bytes, link.received.next_place), (5, 0, 6))

    def test_waiting_for_window_is_not_a_timeout(self):
        sender, receiver = UdpLink(MTU, 8), UdpLink(MTU)
        for _ in range(1000):
            sender.send(b"x")
        for step in range(20):
            for content in sender.transmit(step):
                receiver.receive(content, step)
            self.assertEqual(sender.oldest_s(step), 0)
            for content in receiver.transmit(step):
                sender.receive(content, step)
        sender.transmit(30.0)
        self.assertGreater(sender.oldest_s(31.0), 0.5)

    @given(st.integers(0, 2**32), st.sampled_from((0.0, 0.1)))
    @settings(max_examples=10)
    def test_busy_peer_does_not_time_out(self, seed: int, loss: float):
        """The round trip is longer than any retransmission timeout."""
        network = Network(seed, loss, 0.5, delay_s=3.0)
        sender = network.links[0]
        for step in range(120):
            sender.send(b"%d" % step)
            network.run(network.now + 0.5)
            self.assertFalse(udp_link.is_lost(sender, network.now, 10.0))
        self.assertGreater(len(network.delivered[1]), 60)
        self.assertLess(sender.sent_again, 400)

        network.delay_s = 0.001
        network.loss = 0.0
        network.jitter_s = 0.0
        network.run(network.now + 10)
        self.assertEqual((len(network.delivered[1]), sender.waiting_bytes), (120, 0))
        self.assertEqual((sender.in_flight, sender._retransmit_history.by_number), ({}, {}))

        sender.send(b"quick")
        network.run(network.now + 0.1)
        self.assertEqual(network.delivered[1][-1], (b"quick", True))

    def test_silent_peer_times_out(self):
        """A peer that sends packets but never acknowledges a frame also times out, only later."""
        sender = UdpLink(MTU)
        sender.send(b"x")
        keepalive = CONTENT.pack(1, 0, 0, udp_link.NOTHING, 0)
        for now in range(1, 100):
            sender.timer(now)
            sender.transmit(now)
            self.assertEqual(udp_link.is_lost(sender, now, 10.0), now > 61, now)
            sender.receive(keepalive, now)

        silent = UdpLink(MTU)
        silent.send(b"x")
        for now in range(1, 100):
            silent.timer(now)
            silent.transmit(now)
            self.assertEqual(udp_link.is_lost(silent, now, 10.0), now > 11, now)

        idle = UdpLink(MTU)
        self.assertFalse(udp_link.is_lost(idle, 1000.0, 10.0))

    def test_acks_in_unwanted_packet_still_count(self):
        sender, receiver = UdpLink(MTU), UdpLink(MTU)
        sender.send(b"x")
        receiver.receive(sender.transmit(0.0)[0], 0.0)
        receiver.send(b"y")
        content = receiver.transmit(0.0)[0]
        sender.acknowledged(content, 0.0)
        self.assertEqual((len(sender.in_flight), sender.received.newest), (0, 0))
        self.assertEqual(sender.receive(content, 0.0), [(b"y", True)])
        self.assertRaises(RemoteProtocolError, sender.acknowledged, b"short", 0.0)

    def test_oversized_frame_is_refused(self):
        link = UdpLink(MTU)
        link.send(b"x" * link.frame_bytes_max)
        for send in (link.send, link.send_once, lambda f: link.send_latest(f, 1)):
            self.assertRaises(FrameTooLarge, send, b"x" * (link.frame_bytes_max + 1))
        self.assertEqual([len(content) for content in link.transmit(0.0)], [MTU])

    def test_challenge_is_always_answered(self):
        network = Network(5, 0.0, 0.0)
        network.links[0].challenge(b"12345678")
        network.run(1.0)
        self.assertEqual((network.links[0].proved, network.delivered), (b"12345678", ([], [])))

    def test_close_reaches_other_side(self):
        sender, receiver = UdpLink(MTU), UdpLink(MTU)
        receiver.receive(sender.end(), 0.0)
        self.assertTrue(receiver.ended)

    @given(st.lists(st.binary(max_size=60), max_size=30), st.data())
    def test_garbage_does_not_disturb_delivery(self, packets: list[bytes], data: Any):
        network = Network(6, 0.0, 0.0)
        network.links[0].send(b"one")
        network.run(0.5)
        for packet in packets:
            try:
                network.links[1].receive(packet, network.now)
            except RemoteProtocolError:
                continue
        self.assertLess(len(network.links[1].received.early), udp_link.WINDOW_MAX)

    def test_malformed_packets_are_refused(self):
        link = UdpLink(MTU)
        for bad in (
            b"",
            b"x" * (CONTENT_BYTES - 1),
            CONTENT.pack(1, 0, 0, 7, 0),
            CONTENT.pack(1, 1, 0, 1, 1),
            CONTENT.pack(0, 0, 0, 1, 1),
        ):
            self.assertRaises(RemoteProtocolError, link.receive, bad, 0.0)


class DatagramTests(SynchronousTestCase):
    @given(st.binary(min_size=8, max_size=8), st.binary(min_size=24, max_size=24), st.binary(max_size=100))
    def test_round_trip(self, nonce: bytes, cookie: bytes, secure: bytes):
        hello = udp_packets.Hello(nonce, cookie, secure)
        data = udp_packets.encode_hello(hello)
        self.assertEqual((len(data), udp_packets.decode_hello(data)), (udp_packets.MTU_BYTES_DEFAULT, hello))
        accept = udp_packets.Accept(nonce, cookie[:8], secure)
        self.assertEqual(udp_packets.decode_accept(udp_packets.encode_accept(accept)), accept)
        self.assertEqual(udp_packets.decode_retry(udp_packets.encode_retry(nonce, cookie)), (nonce, cookie))

    @given(st.binary(max_size=300))
    def test_garbage_is_protocol_error(self, data: bytes):
        for decode in (udp_packets.decode_hello, udp_packets.decode_accept, udp_packets.decode_retry):
            for datagram in (data, b"\1\1" + data.ljust(300, b"\xff")):
                try:
                    decode(datagram)
                except RemoteProtocolError:
                    continue

    def test_replies_to_unverified_address_do_not_amplify(self):
        shortest = udp_packets.HELLO_BYTES_MIN
        self.assertLess(len(udp_packets.encode_retry(bytes(8), bytes(24))) * 3, shortest)
        short = udp_packets.encode_hello(udp_packets.Hello(bytes(8)))[: shortest - 1]
        self.assertRaises(RemoteProtocolError, udp_packets.decode_hello, short)

    def test_cookie_is_bound_to_address_nonce_and_time(self):
        cookies = udp_packets.Cookies(b"secret")
        cookie = cookies.make(b"a", b"n", 100.0)
        self.assertTrue(cookies.good(cookie, b"a", b"n", 100.0 + udp_packets.COOKIE_S - 0.01))
        later = 100.0 + udp_packets.COOKIE_S + 0.01
        for bad in (
            (cookie, b"b", b"n", 100.0),
            (cookie, b"a", b"m", 100.0),
            (cookie, b"a", b"n", later),
            (cookie, b"a", b"n", 90.0),
            (udp_packets.NO_COOKIE, b"a", b"n", 0.0),
        ):
            self.assertFalse(cookies.good(*bad))
        self.assertFalse(udp_packets.Cookies(b"other").good(cookie, b"a", b"n", 100.0))
