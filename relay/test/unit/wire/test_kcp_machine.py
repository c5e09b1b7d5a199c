"""Tests that the KCP state machine delivers data intact and within its limits, also over a simulated bad network."""

from __future__ import annotations

import random

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import ConfigError, RemoteProtocolError
from relay.test.support.faults.kcp_network import Pair, Weather
from relay.wire.kcp import segment
from relay.wire.kcp.ciphers import cipher_of
from relay.wire.kcp.machine import Kcp
from relay.wire.kcp.options import PROFILES, KcpOptions, options_for
from relay.wire.kcp.session import KcpSession, first_payload

PLAIN = KcpOptions(send_window=1024, receive_window=1024)
CONV = 0x11223344
MTU = 1400
HEADER_BYTES = 24
SEGMENT_BYTES = MTU - HEADER_BYTES


def machine(options: KcpOptions = PLAIN, conv: int = CONV) -> Kcp:
    return Kcp(conv, options, options.mtu)


class VectorTests(SynchronousTestCase):
    def test_push_and_ack_match_kcp_go(self):
        left, right = machine(), machine()
        left.send(b"hello")
        (push,) = left.flush(1000)
        self.assertEqual(push.hex(), "4433221151000004e803000000000000000000000500000068656c6c6f")

        right.input(push, 1000)
        (ack,) = right.flush(1001)
        # Not yet read: the window is one less.
        self.assertEqual(ack.hex(), "443322115200ff03e8030000000000000100000000000000")
        self.assertEqual(right.receive(), b"hello")

    def test_fragmented_message_is_reassembled(self):
        options = msgspec.structs.replace(PLAIN, stream=False)
        left, right = machine(options), machine(options)
        message = random.Random(1).randbytes(5000)
        left.send(message)
        left.send(b"next")
        payloads = left.flush(0)
        self.assertEqual([payload[5] for payload in payloads], [3, 2, 1, 0])
        for payload in payloads[:-1]:
            right.input(payload, 0)
            self.assertIsNone(right.receive())
        right.input(payloads[-1], 0)
        self.assertEqual([right.receive(), right.receive(), right.receive()], [message, b"next", None])

    def test_numbers_unwrap_across_32_bits(self):
        for full in (0, 1, 2**32 - 1, 2**32, 2**32 + 5, 2**40 + 3):
            for distance in (-5, 0, 7, 2**31 - 1, -(2**31) + 1):
                if full + distance >= 0:
                    self.assertEqual(
                        segment.expand_sequence_number((full + distance) & segment.MASK, full), full + distance
                    )


class RuleTests(SynchronousTestCase):
    def test_idle_session_has_no_timer(self):
        left, right = machine(), machine()
        self.assertIsNone(left.next_timer())

        left.send(b"x")
        for payload in left.flush(0):
            right.input(payload, 0)
        self.assertEqual(right.next_timer(), 0)
        for payload in right.flush(0):
            left.input(payload, 0)
        self.assertEqual((left.next_timer(), right.next_timer(), left.queued_bytes), (None, None, 0))

    def test_segment_is_resent_at_timeout(self):
        left = machine()
        left.send(b"x")
        left.flush(0)
        timeout_ms = left.next_timer()
        assert timeout_ms is not None
        self.assertEqual(left.flush(timeout_ms - 1), [])
        self.assertEqual(len(left.flush(timeout_ms)), 1)
        self.assertGreater(left.next_timer() or 0, timeout_ms * 2)

    def test_link_dies_after_repeated_timeouts(self):
        left = machine(msgspec.structs.replace(PLAIN, dead_after=3))
        left.send(b"x")
        left.flush(0)
        for _ in range(3):
            self.assertFalse(left.dead)
            left.flush(left.next_timer() or 0)
        self.assertTrue(left.dead)

    def test_later_acks_trigger_fast_retransmission(self):
        left, right = machine(), machine()
        left.send(bytes(SEGMENT_BYTES * 8))
        payloads = left.flush(0)
        for payload in payloads[1:]:
            right.input(payload, 1)
            for ack in right.flush(1):
                left.input(ack, 2)

        (resent,) = left.flush(2)
        self.assertEqual(segment.first_of(resent), (CONV, segment.PUSH, 0, 0))
        self.assertEqual(left.flush(3), [])
        self.assertFalse(left.dead)

        right.input(resent, 4)
        self.assertEqual(right.receive(), bytes(SEGMENT_BYTES * 8))

    def test_spurious_timeout_restores_window(self):
        """An ack that echoes a timestamp from before the timeout shows that the timeout was spurious."""
        for late, expected in ((True, 10), (False, 1)):
            left, right = machine(), machine()
            left.send(bytes(SEGMENT_BYTES * 8))
            first = left.flush(0)
            resent = left.flush(left.next_timer() or 0)
            congestion = left._congestion
            assert congestion is not None
            self.assertEqual((len(resent), congestion.window), (8, 1))

            for payload in (first if late else resent)[:1]:
                right.input(payload, 300)
            for ack in right.flush(300):
                left.input(ack, 300)
            self.assertGreaterEqual(congestion.window, expected)
            self.assertLess(congestion.window, expected + 2)

    def test_in_flight_data_respects_both_windows(self):
        small = msgspec.structs.replace(PLAIN, receive_window=8, nc=True, rate_bytes_max=10**9)
        left, right = machine(small), machine(small)
        left._peer_window = 8
        data = bytes(SEGMENT_BYTES * 40)
        left.send(data)

        now = 0
        for _ in range(10):
            for payload in left.flush(now):
                right.input(payload, now)
            for payload in right.flush(now):
                left.input(payload, now)
            self.assertLessEqual(len(right._ready) + len(right._early), 16)
        self.assertEqual(left.in_flight, {})
        self.assertGreater(left.queued_bytes, 0)

        left.flush(now)
        now = left.next_timer() or 0
        (probe,) = left.flush(now)
        self.assertEqual(probe[4], segment.ASK)
        right.input(probe, now)
        self.assertEqual([reply[4] for reply in right.flush(now)], [segment.TELL])

        received = right.receive() or b""
        replies = right.flush(now)
        self.assertEqual([reply[4] for reply in replies], [segment.TELL])

        while len(received) < len(data):
            for payload in replies:
                left.input(payload, now)
            for payload in left.flush(now):
                right.input(payload, now)
            received += right.receive() or b""
            replies = right.flush(now)
        self.assertEqual(received, data)

    def test_pacing_limits_bursts(self):
        rate = 100_000
        left = machine(msgspec.structs.replace(PLAIN, nc=True, rate_bytes_max=rate))
        left._peer_window = 1024
        left.send(bytes(200_000))

        sent = 0
        now = 0
        while now < 1000:
            payloads = left.flush(now)
            sent += sum(map(len, payloads))
            self.assertLessEqual(sent, now * rate // 1000 + 16_384 + 3 * MTU)
            now = max(now + 1, left.next_timer() or 0)
        self.assertGreater(sent, 0.8 * rate)

    def test_unsafe_settings_are_refused(self):
        for wrong in (
            {"nc": True},
            {"data_shards": 3},
            {"data_shards": 200, "parity_shards": 100},
            {"mtu": 2000},
            {"mtu": 50},
            {"interval_ms": 1},
            {"receive_window": 0},
        ):
            with self.assertRaises(ConfigError):
                KcpOptions(**wrong)

        for wrong_words in (("fast", "profile"), ("game", "10"), ("game", "0/3"), ("game", "a/b")):
            with self.assertRaises(ConfigError):
                options_for(*wrong_words, 1400)
        self.assertEqual(options_for("game", "off", 1200).data_shards, 0)
        self.assertEqual(options_for("bulk", "10/3", 1200).parity_shards, 3)

    def test_message_with_too_many_fragments_is_refused(self):
        options = msgspec.structs.replace(PLAIN, stream=False, send_window=4, receive_window=4)
        with self.assertRaises(ValueError):
            machine(options).send(bytes(SEGMENT_BYTES * 4 + 1))
        header = segment.HEADER.pack(CONV, segment.PUSH, 200, 32, 0, 0, 0, 1)
        with self.assertRaises(RemoteProtocolError):
            machine(options).input(header + b"x", 0)

    def test_acks_are_split_across_datagrams(self):
        left = machine()
        for sn in range(1, 200):
            left.input(segment.HEADER.pack(CONV, segment.PUSH, 0, 32, 0, sn, 0, 1) + b"x", 0)
        payloads = left.flush(0)
        self.assertTrue(all(len(payload) <= MTU and len(payload) % HEADER_BYTES == 0 for payload in payloads))
        self.assertEqual(sum(map(len, payloads)), 199 * HEADER_BYTES)

    def test_receive_state_is_bounded(self):
        left = machine(msgspec.structs.replace(PLAIN, receive_window=32))
        for sn in (*range(1, 500), *range(500)):
            left.input(segment.HEADER.pack(CONV, segment.PUSH, 0, 32, 0, sn, 0, 1) + b"x", 0)
        self.assertLessEqual(len(left._ready) + len(left._early), 64)
        self.assertLessEqual(len(left._acks), 64)

    def test_address_validation_needs_echoed_timestamp(self):
        left = machine()
        left.send(b"x")
        left.flush(123_456)
        left.input(segment.HEADER.pack(CONV, segment.TELL, 0, 32, 0, 0, 1, 0), 123_460)
        self.assertEqual((left.queued_bytes, left.proven), (0, False))

        left.send(b"x")
        left.flush(123_470)
        left.input(segment.HEADER.pack(CONV, segment.ACK, 0, 32, 5, 1, 1, 0), 123_480)
        self.assertFalse(left.proven)

        left.send(b"x")
        left.flush(123_490)
        left.input(segment.HEADER.pack(CONV, segment.ACK, 0, 32, 123_490, 2, 3, 0), 123_500)
        self.assertTrue(left.proven)

    def test_only_new_data_and_acks_count_as_fresh(self):
        left, right = machine(), machine()
        left.send(bytes(5000))
        for payload in left.flush(0):
            right.input(payload, 0)
        right.send(b"x")
        right.flush(0)
        self.assertEqual(
            [right.fresh(*header) for header in ((segment.PUSH, 4, 0), (segment.PUSH, 3, 0), (segment.ACK, 5, 0))],
            [True, False, False],
        )
        self.assertTrue(right.fresh(segment.ACK, 0, 1))

    def test_first_segment_needs_complete_payload(self):
        good = segment.HEADER.pack(1, segment.PUSH, 0, 32, 0, 0, 0, 3) + b"abc"
        self.assertEqual(segment.first_of(good + good), (1, segment.PUSH, 0, 0))
        other = segment.HEADER.pack(2, segment.PUSH, 0, 32, 0, 0, 0, 0)
        for wrong in (b"", good[:-1], good + b"x", good + other, b"\0" * HEADER_BYTES, good[:23]):
            self.assertIsNone(segment.first_of(wrong), wrong)


weathers = st.builds(
    Weather,
    loss=st.sampled_from([0, 0.05, 0.3]),
    twice=st.sampled_from([0, 0.2]),
    delay_ms=st.integers(0, 40),
    jitter_ms=st.integers(0, 30),
)
kcp_options = st.builds(
    KcpOptions,
    nodelay=st.booleans(),
    interval_ms=st.sampled_from([10, 40]),
    resend=st.integers(0, 3),
    nc=st.booleans(),
    send_window=st.sampled_from([4, 64, 256]),
    receive_window=st.sampled_from([4, 64, 256]),
    mtu=st.sampled_from([128, 576, 1400]),
    stream=st.booleans(),
    rate_bytes_max=st.just(2_000_000),
    dead_after=st.just(1000),
)
shards = st.sampled_from([(0, 0), (1, 1), (2, 1), (3, 2), (10, 3)])


class NetworkTests(SynchronousTestCase):
    @settings(max_examples=40)
    @given(kcp_options, shards, weathers, st.lists(st.integers(1, 380), min_size=1, max_size=12), st.integers(0, 2**32))
    def test_bytes_survive_bad_network(self, options, fec, weather, sizes, seed):
        options = msgspec.structs.replace(options, data_shards=fec[0], parity_shards=fec[1])
        pair = Pair(options, weather, seed)
        messages = [pair.random.randbytes(size) for size in sizes]
        received: list[list[bytes]] = [[], []]

        def take(pair: Pair) -> None:
            for index, side in enumerate((pair.left, pair.right)):
                while (data := side.receive()) is not None:
                    received[index].append(data)

        pair.at_step = take
        for message in messages:
            pair.left.send(message)
            pair.right.send(message)
        total = sum(sizes)
        self.assertTrue(pair.run(lambda: all(sum(map(len, side_data)) == total for side_data in received), 600_000))
        for side_data in received:
            if options.stream:
                self.assertEqual(b"".join(side_data), b"".join(messages))
            else:
                self.assertEqual(side_data, messages)
        self.assertEqual((pair.left.wrong, pair.right.wrong), (0, 0))

    @settings(max_examples=15)
    @given(st.sampled_from(["aes-256-gcm", "aes", "salsa20"]), st.integers(0, 2**32))
    def test_corrupt_datagrams_count_as_lost(self, cipher, seed):
        pair = Pair(PROFILES["game"], Weather(noise=0.3), seed, cipher)
        data = pair.random.randbytes(30_000)
        pair.left.send(data)
        received = bytearray()
        pair.at_step = lambda pair: received.extend(pair.right.receive() or b"")
        self.assertTrue(pair.run(lambda: len(received) >= len(data), 600_000))
        self.assertEqual(bytes(received), data)
        self.assertGreater(pair.right.wrong, 0)

    def test_session_survives_sequence_wrap(self):
        pair = Pair(PLAIN, Weather(loss=0.1, jitter_ms=5), 3)
        start = 2**32 - 20
        left, right = pair.left.kcp, pair.right.kcp
        left.una = left.next_sn = right.expected = start
        data = pair.random.randbytes(100_000)
        pair.left.send(data)
        received = bytearray()
        pair.at_step = lambda pair: received.extend(pair.right.receive() or b"")
        self.assertTrue(pair.run(lambda: len(received) >= len(data), 600_000))
        self.assertEqual(bytes(received), data)
        self.assertGreater(right.expected, 2**32)

    def test_game_profile_meets_latency_target(self):
        """With 60 small messages a second, a 20 ms round trip and 5% loss, p99 latency is at most 60 ms."""
        pair = Pair(PROFILES["game"], Weather(loss=0.05), 11)
        pair.steady = True
        sent: list[int] = []
        latencies_ms: list[int] = []

        def play(pair: Pair) -> None:
            if pair.now % 17 == 0 and len(sent) < 3000:
                sent.append(pair.now)
                pair.left.send(bytes(64))
            for _ in range(len(pair.right.receive() or b"") // 64):
                latencies_ms.append(pair.now - sent[len(latencies_ms)])

        pair.at_step = play
        self.assertTrue(pair.run(lambda: len(latencies_ms) == 3000, 100_000))
        latencies_ms.sort()
        self.assertLessEqual(latencies_ms[len(latencies_ms) * 99 // 100], 60)

    @settings(max_examples=150)
    @given(st.binary(max_size=200), st.integers(0, 3), st.integers(0, 2**32))
    def test_garbage_is_counted_and_ignored(self, noise, kind, seed):
        rng = random.Random(seed)
        session = KcpSession(7, PROFILES["game"], cipher_of("null", b""), rng.randbytes)
        if kind == 1:
            noise = (7).to_bytes(4, "little") + bytes([rng.randrange(81, 85)]) + noise
        elif kind == 2:
            noise = noise[:4] + bytes([rng.randrange(0xF1, 0xF4), 0]) + noise[4:]
        for _ in range(3):
            session.input(noise, 0)
        first_payload(noise)
        segment.first_of(noise)
        session.receive()
        for datagram in session.flush(0):
            self.assertLessEqual(len(datagram), 1400)
