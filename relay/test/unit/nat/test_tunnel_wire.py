"""Tests for the tunnel multiplexer, its direct UDP path and the PROXY header, in memory."""

from __future__ import annotations

import random

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import Full, RemoteProtocolError
from relay.protocols import proxy_protocol
from relay.test.support.fixtures.tunnel_ends import End, Taker
from relay.wire.tunnels import datagram_path, frames, mux, proxy_header
from relay.wire.tunnels.datagram_path import DatagramPath
from relay.wire.tunnels.frames import HEAD, PAYLOAD_BYTES_MAX, WINDOW_BYTES, StreamOpenInfo
from relay.wire.tunnels.messages import FlowWindows
from relay.wire.tunnels.mux import CONTROL_BYTES_MAX

MIB = 2**20


class Pair:
    """Two sides, ``delay_s`` apart."""

    def __init__(self, windows: FlowWindows | None = None, delay_s: float = 0.0) -> None:
        self.time = 100.0
        self.delay_s = delay_s
        self.node, self.client = (End(windows or FlowWindows(), lambda: self.time) for _ in range(2))
        self.connect()
        self.settle()

    def connect(self) -> None:
        """A new connection; what the old one had under way is lost."""
        for end, other in ((self.node, self.client), (self.client, self.node)):
            end.out.clear()
            end.mux.attach(end.out.extend, other.mux.received)

    def step(self) -> bool:
        """All that was written arrives."""
        down, up = self.node.take(), self.client.take()
        self.time += self.delay_s
        self.client.mux.receive(down)
        self.node.mux.receive(up)
        return bool(down or up)

    def settle(self) -> None:
        """Until nothing is written any more."""
        while self.step():
            pass

    def stream(self) -> tuple[Taker, Taker]:
        """Both ends of a new one."""
        opener = self.node.open()
        self.settle()
        return opener, self.client.takers[-1]


class Streams(SynchronousTestCase):
    """One stream."""

    def test_half_closed_stream_still_reads(self) -> None:
        """Who has ended still reads; the stream is over when both have."""
        pair = Pair()
        here, there = pair.stream()
        here.stream.write(b"question")
        here.stream.end()
        pair.settle()
        self.assertEqual((there.got, there.events, here.events), (b"question", ["ended"], []))
        there.stream.write(b"answer")
        there.stream.end()
        pair.settle()
        self.assertEqual((here.got, here.events, there.events), (b"answer", *[["ended", "closed"]] * 2))
        self.assertEqual((pair.node.mux.streams, pair.client.mux.streams), ({}, {}))

    def test_close_delivers_first(self) -> None:
        """What was written before a close arrives, also beyond the window and at a reader that is paused."""
        pair = Pair()
        here, there = pair.stream()
        there.stream.pause()
        here.stream.write(bytes(MIB))
        here.stream.close()
        pair.settle()
        self.assertEqual(there.events, [])
        there.stream.resume()
        pair.settle()
        self.assertEqual((len(there.got), there.events, here.events), (MIB, ["ended", "closed"], []))

    def test_reset_reason_reaches_other_side(self) -> None:
        """The other side hears why."""
        pair = Pair()
        here, there = pair.stream()
        there.stream.reset("nobody listens")
        pair.settle()
        self.assertEqual((here.events, there.events), (["closed nobody listens"], []))

    def test_connection_end_aborts_only_unfinished_streams(self) -> None:
        """It cuts open streams off, but not the last bytes of one that the other side has finished."""
        pair = Pair()
        (cut, _), (slow, done) = pair.stream(), pair.stream()
        slow.stream.pause()
        done.stream.write(b"last")
        done.stream.close()
        pair.client.mux.close("stopped")
        pair.settle()
        slow.stream.resume()
        self.assertEqual((cut.events, slow.got, slow.events), (["closed stopped"], b"last", ["ended", "closed"]))
        self.assertEqual(pair.node.heard, ["stopped"])

    def test_window_grows_with_the_round_trip(self) -> None:
        """Over 100 ms a stream reaches the largest window, and so 40 MiB take 14 round trips instead of 160."""
        pair = Pair(FlowWindows(stream_bytes_max=4 * MIB), delay_s=0.05)
        here, there = pair.stream()
        began = pair.time
        here.stream.write(bytes(40 * MIB))
        while len(there.got) < 40 * MIB:
            pair.step()
        self.assertEqual(there.stream.window, 4 * MIB)
        self.assertLess(pair.time - began, 1.5)

    def test_window_stays_for_a_slow_stream(self) -> None:
        """One that does not use its window up within a few round trips keeps the small one."""
        pair = Pair(delay_s=0.05)
        here, there = pair.stream()
        for _ in range(40):
            here.stream.write(bytes(PAYLOAD_BYTES_MAX))
            pair.settle()
            pair.time += 1
        self.assertEqual(there.stream.window, WINDOW_BYTES)

    def test_windows_share_a_limit(self) -> None:
        """Together they grow by ``carrier_bytes_max``; a stream that ends gives its part back."""
        pair = Pair(FlowWindows(carrier_bytes_max=MIB), delay_s=0.05)
        for _ in range(2):
            ends = [pair.stream() for _ in range(3)]
            for here, _there in ends:
                here.stream.write(bytes(4 * MIB))
            pair.settle()
            self.assertEqual(sum(there.stream.window - WINDOW_BYTES for _, there in ends), MIB)
            for here, _there in ends:
                here.stream.close()


class Together(SynchronousTestCase):
    """Several streams in one carrier."""

    def test_a_slow_reader_stops_its_stream_alone(self) -> None:
        """Its writer is asked to stop after a window; the other stream goes on."""
        pair = Pair()
        (stuck, slow), (here, there) = pair.stream(), pair.stream()
        slow.stream.pause()
        stuck.stream.write(bytes(MIB))
        here.stream.write(bytes(2 * MIB))
        pair.settle()
        self.assertEqual((stuck.may_write, here.may_write, len(there.got)), (False, True, 2 * MIB))
        self.assertLess(pair.client.mux.received, 2 * MIB + WINDOW_BYTES + 2000)

    def test_streams_share_connection_fairly(self) -> None:
        """Behind a full connection a keystroke waits for one frame of each download, not for all that they have."""
        pair = Pair()
        downloads, (keys, typed) = [pair.stream() for _ in range(2)], pair.stream()
        pair.node.mux.writable(False)
        for here, _ in downloads:
            here.stream.write(bytes(MIB))
        keys.stream.write(b"k")
        pair.node.mux.writable(True)
        pair.client.mux.receive(pair.node.take(2 * (PAYLOAD_BYTES_MAX + HEAD.size) + HEAD.size + 1))
        self.assertEqual([len(each.got) for each in (downloads[0][1], downloads[1][1], typed)], [65536, 65536, 1])

    def test_streams_are_limited(self) -> None:
        """One more is refused with the setting's name."""
        pair = Pair(FlowWindows(streams_max=2))
        pair.stream(), pair.stream()
        self.assertIn("tunnels.streams_max", str(self.assertRaises(Full, pair.node.open)))

    def test_datagrams_do_not_wait(self) -> None:
        """They pass whole, and are dropped while the connection is full."""
        pair = Pair()
        self.assertTrue(pair.node.mux.datagram(3, 4, bytes(65_507)))
        pair.node.mux.writable(False)
        self.assertFalse(pair.node.mux.datagram(3, 4, b"late"))
        pair.settle()
        self.assertEqual(pair.client.heard, [(3, 4, bytes(65_507))])

    def test_streams_survive_broken_connections(self) -> None:
        """Whatever is cut where, paused and full: each stream delivers exactly what was written, then its end."""
        for seed in range(30):
            draw, pair = random.Random(seed), Pair()
            ends = [pair.stream() for _ in range(3)]
            written = {taker: bytearray() for both in ends for taker in both}
            for _ in range(200):
                taker, action = draw.choice(list(written)), draw.randrange(7)
                end, other = draw.sample([pair.node, pair.client], 2)
                if action < 2:
                    written[taker] += (data := draw.randbytes(draw.choice([1, 100, 70_000])))
                    taker.stream.write(data)
                elif action < 4:
                    other.mux.receive(end.take(draw.choice([1, 5, 1000, 200_000])))
                elif action == 4:
                    draw.choice([taker.stream.pause, taker.stream.resume])()
                elif action == 5:
                    end.mux.writable(draw.random() < 0.5)
                else:
                    pair.connect()
            pair.connect()
            for taker in written:
                taker.stream.end()
                taker.stream.resume()
            pair.settle()
            for here, there in ends:
                self.assertTrue((here.got, there.got) == (written[there], written[here]), seed)
                self.assertEqual([here.events, there.events], [["ended", "closed"]] * 2, seed)


class Lies(SynchronousTestCase):
    """A side that breaks the rules is found out before it costs memory."""

    def refused(self, data: bytes, words: str) -> None:
        """The node, whose stream 1 is paused, gets ``data``."""
        pair = Pair()
        pair.stream()[0].stream.pause()
        self.assertIn(words, str(self.assertRaises(RemoteProtocolError, pair.node.mux.receive, data)))

    def test_invalid_frames_are_refused(self) -> None:
        """Each is refused with what is wrong."""
        full = HEAD.pack(frames.DATA, 1, PAYLOAD_BYTES_MAX) + bytes(PAYLOAD_BYTES_MAX)
        self.refused(full * 5, "window")
        self.refused(HEAD.pack(frames.END, 1, 0) + full, "after its end")
        self.refused(HEAD.pack(frames.RESET, 1, 2**31), "at most 65536")
        self.refused(HEAD.pack(99, 0, 0), "unknown kind")
        self.refused(HEAD.pack(frames.RECEIVED, 1, 0), "more than was sent")
        self.refused(HEAD.pack(frames.OPEN, 2, 1) + b"\xc1", "cannot be read")

    def test_unconfirmed_data_is_limited(self) -> None:
        """What is kept for a side that gives credit and confirms nothing has a limit, answers to its pings too."""
        pair = Pair(FlowWindows(stream_bytes_max=WINDOW_BYTES))
        here, _ = pair.stream()
        pair.node.mux.receive(HEAD.pack(frames.CREDIT, 1, 2**31))
        here.stream.write(bytes(8 * MIB))
        self.assertLess(len(pair.node.take()), 2 * WINDOW_BYTES + 2 * PAYLOAD_BYTES_MAX)
        self.assertFalse(here.may_write)
        pings = HEAD.pack(frames.PING, 0, 0) * (CONTROL_BYTES_MAX // HEAD.size + 10_000)
        self.assertRaises(RemoteProtocolError, pair.node.mux.receive, pings)

    def test_replies_do_not_pile_up_on_full_connection(self) -> None:
        """Answers do not pile up in a connection that is full; one that empties now and then stays."""
        self.patch(mux, "CONTROL_BYTES_MAX", 10_000)
        pair = Pair()
        node, written = pair.node, pair.client.mux.received

        def ask() -> None:
            nonlocal written
            node.mux.receive(HEAD.pack(frames.RECEIVED, 0, written) + HEAD.pack(frames.PING, 0, 0) * 1000)
            written += len(node.take())

        for _ in range(3):
            node.mux.writable(True)
            node.mux.writable(False)
            ask()
        ask()
        self.assertIn("without reading the replies", str(self.assertRaises(RemoteProtocolError, ask)))

    @settings(max_examples=200, deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
    @given(st.lists(st.tuples(st.integers(0, 12), st.integers(0, 2), st.integers(0, 9), st.binary(max_size=9))))
    def test_garbage_raises_only_protocol_error(self, parts: list[tuple[int, int, int, bytes]]) -> None:
        """Nothing but ``RemoteProtocolError`` comes of it."""
        pair = Pair()
        pair.stream()
        try:
            for kind, stream, value, payload in parts:
                pair.node.mux.receive(HEAD.pack(kind, stream, value) + payload)
        except RemoteProtocolError:
            pair.node.mux.close("garbage")
            self.assertEqual(pair.node.mux.turns, {})


class Shortcuts(SynchronousTestCase):
    """Datagrams beside the carrier."""

    def setUp(self) -> None:
        """Both ends."""
        secret = bytes(range(datagram_path.SECRET_BYTES))
        self.node, self.client = DatagramPath(secret, True), DatagramPath(secret, False)

    def test_datagrams_of_any_size_reassemble(self) -> None:
        """From none to 65 507 bytes, in packets that IPv6 carries everywhere, in any order."""
        for size in (0, 1, datagram_path.PIECE_BYTES, datagram_path.PIECE_BYTES + 1, 65_507):
            data = random.Random(size).randbytes(size)
            packets = self.node.pack(7, data)
            self.assertLessEqual(max(map(len, packets)), 1232)
            self.assertEqual(list(filter(None, map(self.client.unpack, reversed(packets)))), [(7, data)])

    def test_a_lost_one_holds_up_none(self) -> None:
        """The next arrives; of incomplete ones only the newest are kept."""
        incomplete = [self.node.pack(1, bytes(2000)) for _ in range(datagram_path.PARTIAL_MAX + 1)]
        self.assertEqual([self.client.unpack(each[0]) for each in incomplete], [None] * len(incomplete))
        self.assertEqual(self.client.unpack(self.node.pack(1, b"next")[0]), (1, b"next"))
        self.assertEqual(self.client.unpack(incomplete[1][1]), (1, bytes(2000)))
        self.assertIsNone(self.client.unpack(incomplete[0][1]))

    def test_forged_and_replayed_packets_are_dropped(self) -> None:
        """Changed, sent back to its sender, or sent again, a packet is nothing."""
        [packet] = self.node.pack(1, b"once")
        self.assertIsNone(self.client.unpack(packet[:-1] + bytes([packet[-1] ^ 1])))
        self.assertIsNone(self.node.unpack(packet))
        self.assertEqual([self.client.unpack(packet), self.client.unpack(packet)], [(1, b"once"), None])


class Announcing(SynchronousTestCase):
    """The PROXY header."""

    def test_proxy_header_round_trips(self) -> None:
        """The listeners' parser finds the visitor in both versions, or that there is none."""
        cases = {("192.0.2.1", "192.0.2.2"): "192.0.2.1", ("2001:db8::1", "192.0.2.2"): "2001:db8::1", ("", ""): ""}
        for (host, to_host), found in cases.items():
            for version in (1, 2):
                header = proxy_header.header(version, StreamOpenInfo(1, host, 40_000, to_host, 22))
                info = proxy_protocol.parse(header)
                assert info is not None
                self.assertEqual((info.size, info.host, info.port), (len(header), found, 40_000 * bool(found)))

    def test_version_1_header_matches_specification(self) -> None:
        """The example of the specification."""
        header = proxy_header.header(1, StreamOpenInfo(1, "192.168.0.1", 56324, "192.168.0.11", 443))
        self.assertEqual(header, b"PROXY TCP4 192.168.0.1 192.168.0.11 56324 443\r\n")
