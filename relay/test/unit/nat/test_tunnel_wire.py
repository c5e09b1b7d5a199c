"""Tests for the tunnel multiplexer, its direct UDP path and the PROXY header, in memory."""

from __future__ import annotations

import random

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import Full, RemoteProtocolError
from relay.protocols import proxy_protocol
from relay.test.support.fixtures.tunnel_ends import MuxEnd, RecordingSink
from relay.wire.tunnels import datagram_path, frames, mux, proxy_header
from relay.wire.tunnels.datagram_path import DatagramPath
from relay.wire.tunnels.frames import HEAD, PAYLOAD_BYTES_MAX, WINDOW_BYTES, StreamOpenInfo
from relay.wire.tunnels.messages import FlowWindows
from relay.wire.tunnels.mux import CONTROL_BYTES_MAX

MIB = 2**20


class Pair:
    """Two multiplexers with a one-way delay of ``delay_s``."""

    def __init__(self, windows: FlowWindows | None = None, delay_s: float = 0.0) -> None:
        self.time = 100.0
        self.delay_s = delay_s
        self.node, self.client = (MuxEnd(windows or FlowWindows(), lambda: self.time) for _ in range(2))
        self.connect()
        self.settle()

    def connect(self) -> None:
        """Replace the connection, and lose the data in flight."""
        for end, other in ((self.node, self.client), (self.client, self.node)):
            end.out.clear()
            end.mux.attach(end.out.extend, other.mux.received)

    def step(self) -> bool:
        """Deliver all written data, and return whether there was any."""
        down = self.node.take()
        up = self.client.take()
        self.time += self.delay_s
        self.client.mux.receive(down)
        self.node.mux.receive(up)
        return bool(down or up)

    def settle(self) -> None:
        while self.step():
            pass

    def stream(self) -> tuple[RecordingSink, RecordingSink]:
        """Open a stream, and return both of its ends."""
        opener = self.node.open()
        self.settle()
        return opener, self.client.sinks[-1]


class StreamTests(SynchronousTestCase):
    def test_half_closed_stream_still_reads(self) -> None:
        pair = Pair()
        local, remote = pair.stream()
        local.stream.write(b"question")
        local.stream.end()
        pair.settle()
        self.assertEqual((remote.got, remote.events, local.events), (b"question", ["ended"], []))

        remote.stream.write(b"answer")
        remote.stream.end()
        pair.settle()
        self.assertEqual((local.got, local.events, remote.events), (b"answer", *[["ended", "closed"]] * 2))
        self.assertEqual((pair.node.mux.streams, pair.client.mux.streams), ({}, {}))

    def test_close_delivers_first(self) -> None:
        pair = Pair()
        local, remote = pair.stream()
        remote.stream.pause()
        local.stream.write(bytes(MIB))
        local.stream.close()
        pair.settle()
        self.assertEqual(remote.events, [])

        remote.stream.resume()
        pair.settle()
        self.assertEqual((len(remote.got), remote.events, local.events), (MIB, ["ended", "closed"], []))

    def test_reset_reason_reaches_other_side(self) -> None:
        pair = Pair()
        local, remote = pair.stream()
        remote.stream.reset("nobody listens")
        pair.settle()
        self.assertEqual((local.events, remote.events), (["closed nobody listens"], []))

    def test_connection_end_aborts_only_unfinished_streams(self) -> None:
        pair = Pair()
        (cut, _) = pair.stream()
        (slow, done) = pair.stream()
        slow.stream.pause()
        done.stream.write(b"last")
        done.stream.close()
        pair.client.mux.close("stopped")
        pair.settle()
        slow.stream.resume()
        self.assertEqual((cut.events, slow.got, slow.events), (["closed stopped"], b"last", ["ended", "closed"]))
        self.assertEqual(pair.node.heard, ["stopped"])

    def test_window_grows_with_the_round_trip(self) -> None:
        """With a 100 ms round trip, 40 MiB take 14 round trips instead of 160."""
        pair = Pair(FlowWindows(stream_bytes_max=4 * MIB), delay_s=0.05)
        local, remote = pair.stream()
        began = pair.time
        local.stream.write(bytes(40 * MIB))
        while len(remote.got) < 40 * MIB:
            pair.step()
        self.assertEqual(remote.stream.window, 4 * MIB)
        self.assertLess(pair.time - began, 1.5)

    def test_window_stays_for_a_slow_stream(self) -> None:
        pair = Pair(delay_s=0.05)
        local, remote = pair.stream()
        for _ in range(40):
            local.stream.write(bytes(PAYLOAD_BYTES_MAX))
            pair.settle()
            pair.time += 1
        self.assertEqual(remote.stream.window, WINDOW_BYTES)

    def test_windows_share_a_limit(self) -> None:
        pair = Pair(FlowWindows(carrier_bytes_max=MIB), delay_s=0.05)
        for _ in range(2):
            ends = [pair.stream() for _ in range(3)]
            for local, _remote in ends:
                local.stream.write(bytes(4 * MIB))
            pair.settle()
            self.assertEqual(sum(remote.stream.window - WINDOW_BYTES for _, remote in ends), MIB)
            for local, _remote in ends:
                local.stream.close()


class BulkTests(SynchronousTestCase):
    """Streams on a network without delay, whose windows can grow to 1 MiB."""

    def setUp(self) -> None:
        self.pair = Pair(FlowWindows(stream_bytes_max=MIB))

    def fast_stream(self) -> tuple[RecordingSink, RecordingSink]:
        local, remote = self.pair.stream()
        local.stream.write(bytes(2 * MIB))
        self.pair.settle()
        remote.got.clear()
        return local, remote

    def delivered_sizes(self, local: RecordingSink, remote: RecordingSink, size: int) -> list[int]:
        sizes = []
        remote.data = lambda data: sizes.append(len(data))
        local.stream.write(bytes(size))
        self.pair.settle()
        return sizes

    def test_window_grows(self) -> None:
        _, remote = self.fast_stream()
        self.assertEqual(remote.stream.window, MIB)

    def test_new_stream_gets_one_frame_at_a_time(self) -> None:
        self.assertEqual(self.delivered_sizes(*self.pair.stream(), WINDOW_BYTES), [PAYLOAD_BYTES_MAX] * 4)

    def test_fast_stream_gets_a_quarter_of_its_window_at_a_time(self) -> None:
        self.assertEqual(self.delivered_sizes(*self.fast_stream(), MIB // 2), [MIB // 4] * 2)

    def frames_in_each_write(self, local: RecordingSink) -> list[int]:
        writes = []
        self.pair.node.mux.pipe.attach(writes.append, self.pair.client.mux.received)
        local.stream.write(bytes(4 * PAYLOAD_BYTES_MAX))
        return [len(data) // PAYLOAD_BYTES_MAX for data in writes]

    def test_connection_that_keeps_up_gets_larger_writes(self) -> None:
        local, _ = self.fast_stream()
        self.assertEqual(self.frames_in_each_write(local), [4])

    def test_connection_that_was_full_gets_small_writes(self) -> None:
        local, _ = self.fast_stream()
        self.pair.node.mux.writable(False)
        self.pair.node.mux.writable(True)
        self.assertEqual(self.frames_in_each_write(local), [2, 2])

    def test_frames_of_different_streams_are_not_joined(self) -> None:
        first, first_remote = self.fast_stream()
        second, second_remote = self.fast_stream()
        first.stream.write(b"a")
        second.stream.write(b"b")
        self.pair.settle()
        self.assertEqual((first_remote.got, second_remote.got), (b"a", b"b"))

    def test_data_in_several_chunks_arrives_before_the_end(self) -> None:
        local, remote = self.fast_stream()
        local.stream.write(b"ab")
        local.stream.end()
        self.pair.client.mux.receive(*[bytes([byte]) for byte in self.pair.node.take()])
        self.assertEqual((remote.got, remote.events), (b"ab", ["ended"]))

    def test_no_frame_is_handled_after_a_sink_has_closed_the_carrier(self) -> None:
        local, remote = self.fast_stream()
        remote.data = lambda data: self.pair.client.mux.close("enough")
        local.stream.write(b"a")
        self.pair.node.open()
        self.pair.settle()
        self.assertEqual(self.pair.client.sinks, [remote])


class MultiplexingTests(SynchronousTestCase):
    def test_a_slow_reader_stops_its_stream_alone(self) -> None:
        pair = Pair()
        (stuck, slow) = pair.stream()
        (local, remote) = pair.stream()
        slow.stream.pause()
        stuck.stream.write(bytes(MIB))
        local.stream.write(bytes(2 * MIB))
        pair.settle()
        self.assertEqual((stuck.may_write, local.may_write, len(remote.got)), (False, True, 2 * MIB))
        self.assertLess(pair.client.mux.received, 2 * MIB + WINDOW_BYTES + 2000)

    def test_streams_share_connection_fairly(self) -> None:
        """A keystroke waits for only one frame of each download."""
        pair = Pair()
        downloads = [pair.stream() for _ in range(2)]
        (keys, typed) = pair.stream()
        pair.node.mux.writable(False)
        for local, _ in downloads:
            local.stream.write(bytes(MIB))
        keys.stream.write(b"k")
        pair.node.mux.writable(True)
        pair.client.mux.receive(pair.node.take(2 * (PAYLOAD_BYTES_MAX + HEAD.size) + HEAD.size + 1))
        self.assertEqual([len(sink.got) for sink in (downloads[0][1], downloads[1][1], typed)], [65536, 65536, 1])

    def test_streams_are_limited(self) -> None:
        pair = Pair(FlowWindows(streams_max=2))
        pair.stream()
        pair.stream()
        self.assertIn("tunnels.streams_max", str(self.assertRaises(Full, pair.node.open)))

    def test_datagrams_do_not_wait(self) -> None:
        pair = Pair()
        self.assertTrue(pair.node.mux.datagram(3, 4, bytes(65_507)))
        pair.node.mux.writable(False)
        self.assertFalse(pair.node.mux.datagram(3, 4, b"late"))
        pair.settle()
        self.assertEqual(pair.client.heard, [(3, 4, bytes(65_507))])

    def test_streams_survive_broken_connections(self) -> None:
        for seed in range(30):
            rng = random.Random(seed)
            pair = Pair()
            ends = [pair.stream() for _ in range(3)]
            written = {sink: bytearray() for both in ends for sink in both}

            for _ in range(200):
                sink = rng.choice(list(written))
                action = rng.randrange(7)
                end, other = rng.sample([pair.node, pair.client], 2)
                if action < 2:
                    data = rng.randbytes(rng.choice([1, 100, 70_000]))
                    written[sink] += data
                    sink.stream.write(data)
                elif action < 4:
                    other.mux.receive(end.take(rng.choice([1, 5, 1000, 200_000])))
                elif action == 4:
                    rng.choice([sink.stream.pause, sink.stream.resume])()
                elif action == 5:
                    end.mux.writable(rng.random() < 0.5)
                else:
                    pair.connect()

            pair.connect()
            for sink in written:
                sink.stream.end()
                sink.stream.resume()
            pair.settle()
            for local, remote in ends:
                self.assertTrue((local.got, remote.got) == (written[remote], written[local]), seed)
                self.assertEqual([local.events, remote.events], [["ended", "closed"]] * 2, seed)


class InvalidFrameTests(SynchronousTestCase):
    """A peer that breaks the protocol is detected before it can exhaust memory."""

    def assert_rejected(self, data: bytes, words: str) -> None:
        """Assert that the node, whose stream 1 is paused, rejects ``data``."""
        pair = Pair()
        pair.stream()[0].stream.pause()
        self.assertIn(words, str(self.assertRaises(RemoteProtocolError, pair.node.mux.receive, data)))

    def test_invalid_frames_are_refused(self) -> None:
        full = HEAD.pack(frames.DATA, 1, PAYLOAD_BYTES_MAX) + bytes(PAYLOAD_BYTES_MAX)
        self.assert_rejected(full * 5, "window")
        self.assert_rejected(HEAD.pack(frames.END, 1, 0) + full, "after its end")
        self.assert_rejected(HEAD.pack(frames.RESET, 1, 2**31), "at most 65536")
        self.assert_rejected(HEAD.pack(99, 0, 0), "unknown kind")
        self.assert_rejected(HEAD.pack(frames.RECEIVED, 1, 0), "more than was sent")
        self.assert_rejected(HEAD.pack(frames.OPEN, 2, 1) + b"\xc1", "cannot be read")

    def test_unconfirmed_data_is_limited(self) -> None:
        pair = Pair(FlowWindows(stream_bytes_max=WINDOW_BYTES))
        local, _ = pair.stream()
        pair.node.mux.receive(HEAD.pack(frames.CREDIT, 1, 2**31))
        local.stream.write(bytes(8 * MIB))
        self.assertLess(len(pair.node.take()), 2 * WINDOW_BYTES + 2 * PAYLOAD_BYTES_MAX)
        self.assertFalse(local.may_write)
        pings = HEAD.pack(frames.PING, 0, 0) * (CONTROL_BYTES_MAX // HEAD.size + 10_000)
        self.assertRaises(RemoteProtocolError, pair.node.mux.receive, pings)

    def test_replies_do_not_pile_up_on_full_connection(self) -> None:
        self.patch(mux, "CONTROL_BYTES_MAX", 10_000)
        pair = Pair()
        node = pair.node
        written = pair.client.mux.received

        def send_pings() -> None:
            nonlocal written
            node.mux.receive(HEAD.pack(frames.RECEIVED, 0, written) + HEAD.pack(frames.PING, 0, 0) * 1000)
            written += len(node.take())

        for _ in range(3):
            node.mux.writable(True)
            node.mux.writable(False)
            send_pings()
        send_pings()
        self.assertIn("without reading the replies", str(self.assertRaises(RemoteProtocolError, send_pings)))

    @settings(max_examples=200, derandomize=True)
    @given(st.lists(st.tuples(st.integers(0, 12), st.integers(0, 2), st.integers(0, 9), st.binary(max_size=9))))
    def test_garbage_raises_only_protocol_error(self, parts: list[tuple[int, int, int, bytes]]) -> None:
        pair = Pair()
        pair.stream()
        try:
            for kind, stream, value, payload in parts:
                pair.node.mux.receive(HEAD.pack(kind, stream, value) + payload)
        except RemoteProtocolError:
            pair.node.mux.close("garbage")
            self.assertEqual(pair.node.mux.turns, {})


class DatagramPathTests(SynchronousTestCase):
    def setUp(self) -> None:
        secret = bytes(range(datagram_path.SECRET_BYTES))
        self.node = DatagramPath(secret, True)
        self.client = DatagramPath(secret, False)

    def test_datagrams_of_any_size_reassemble(self) -> None:
        for size in (0, 1, datagram_path.PIECE_BYTES, datagram_path.PIECE_BYTES + 1, 65_507):
            data = random.Random(size).randbytes(size)
            packets = self.node.pack(7, data)
            self.assertLessEqual(max(map(len, packets)), 1232)
            self.assertEqual(list(filter(None, map(self.client.unpack, reversed(packets)))), [(7, data)])

    def test_key_changes_once_after_hours_without_contact(self) -> None:
        self.client.rekey_if_due(0)
        self.client.rekey_if_due(5 * 3600)
        [packet] = self.client.pack(7, b"data")
        epoch = packet[datagram_path.MARK_BYTES]
        self.assertEqual(epoch, 1)
        self.assertEqual(self.node.unpack(packet), (7, b"data"))

    def test_a_lost_one_holds_up_none(self) -> None:
        """A lost packet does not delay later datagrams. Only the newest incomplete ones are kept."""
        incomplete = [self.node.pack(1, bytes(2000)) for _ in range(datagram_path.PARTIAL_MAX + 1)]
        self.assertEqual([self.client.unpack(packets[0]) for packets in incomplete], [None] * len(incomplete))
        self.assertEqual(self.client.unpack(self.node.pack(1, b"next")[0]), (1, b"next"))
        self.assertEqual(self.client.unpack(incomplete[1][1]), (1, bytes(2000)))
        self.assertIsNone(self.client.unpack(incomplete[0][1]))

    def test_forged_and_replayed_packets_are_dropped(self) -> None:
        [packet] = self.node.pack(1, b"once")
        self.assertIsNone(self.client.unpack(packet[:-1] + bytes([packet[-1] ^ 1])))
        self.assertIsNone(self.node.unpack(packet))
        self.assertEqual([self.client.unpack(packet), self.client.unpack(packet)], [(1, b"once"), None])


class ProxyHeaderTests(SynchronousTestCase):
    def test_proxy_header_round_trips(self) -> None:
        cases = {("192.0.2.1", "192.0.2.2"): "192.0.2.1", ("2001:db8::1", "192.0.2.2"): "2001:db8::1", ("", ""): ""}
        for (host, to_host), expected_host in cases.items():
            for version in (1, 2):
                header = proxy_header.header(version, StreamOpenInfo(1, host, 40_000, to_host, 22))
                info = proxy_protocol.parse(header)
                assert info is not None
                self.assertEqual(
                    (info.size, info.host, info.port), (len(header), expected_host, 40_000 * bool(expected_host))
                )

    def test_version_1_header_matches_specification(self) -> None:
        header = proxy_header.header(1, StreamOpenInfo(1, "192.168.0.1", 56324, "192.168.0.11", 443))
        self.assertEqual(header, b"PROXY TCP4 192.168.0.1 192.168.0.11 56324 443\r\n")
