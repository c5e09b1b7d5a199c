"""Tests for the streams that carry tunnels' connections between processes."""

import random

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.nat.tunnels import peer_streams
from relay.nat.tunnels.peer_streams import (
    CHUNK,
    CHUNK_BYTES,
    CHUNKS_IN_FLIGHT_MAX,
    PROBE_S,
    WINDOW_CHUNKS,
    PeerStreams,
    StreamAddress,
)
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.wire.tunnels.stream import NullSink

DATA = random.Random(1).randbytes(2 * WINDOW_CHUNKS * CHUNK_BYTES)


class Recorder(NullSink):
    def __init__(self):
        self.received = bytearray()
        self.received_at_end = None
        self.reason = None
        self.stream = None

    def data(self, data):
        self.received += data

    def ended(self):
        self.received_at_end = len(self.received)

    def closed(self, reason):
        self.reason = reason


class StreamCase(SynchronousTestCase):
    """Node 1 writes to node 2."""

    def setUp(self):
        self.cluster = MessageCluster(2)
        self.near, self.far = (self.create_streams(node) for node in (1, 2))

    def create_streams(self, node):
        wheel = self.cluster.cores[node].hub.wheel
        return PeerStreams(self.cluster.messages[node].requests, wheel)

    def connect(self):
        """Return the two ends of a stream that has already carried a byte."""
        writer, reader = Recorder(), Recorder()

        def accept(request):
            reader.stream = self.far.accept(request[0], reader)

        self.far.requests.register("open", tuple[StreamAddress, None], accept)
        writer.stream = self.near.open(2, "open", None, writer)
        writer.stream.write(b"x")
        self.cluster.settle()
        self.assertEqual(reader.received, b"x")
        reader.received.clear()
        return writer, reader

    def send_without_responses(self, *writers):
        # If senders still waited for a slot, collecting them would wake closed coroutines during some later test.
        self.addCleanup(self.deliver_responses)
        self.cluster.transports[2].held.add(1)
        for writer in writers:
            writer.stream.write(DATA)
        self.cluster.settle()

    def deliver_responses(self):
        self.cluster.transports[2].held.clear()
        self.cluster.transports[2].carry(1)
        self.cluster.settle()


class WindowTests(StreamCase):
    def test_a_window_of_chunks_is_sent_in_one_round_trip(self):
        writer, reader = self.connect()
        self.send_without_responses(writer)
        self.assertEqual(len(reader.received), WINDOW_CHUNKS * CHUNK_BYTES)

    def test_all_streams_share_one_limit(self):
        writers, readers = zip(self.connect(), self.connect(), strict=True)
        self.send_without_responses(*writers)
        self.assertEqual(sum(len(reader.received) for reader in readers), CHUNKS_IN_FLIGHT_MAX * CHUNK_BYTES)

    def test_unconfirmed_chunk_counts_as_unsent(self):
        writer, _ = self.connect()
        self.cluster.transports[1].held.add(2)
        writer.stream.write(b"x")
        self.cluster.settle()
        self.assertTrue(writer.stream.has_unsent_data())

    def test_end_follows_all_data(self):
        writer, reader = self.connect()
        self.send_without_responses(writer)
        writer.stream.end()
        self.deliver_responses()
        self.assertEqual(reader.received_at_end, len(DATA))

    def test_close_waits_for_a_reader_that_pauses_during_the_last_chunks(self):
        writer, reader = self.connect()
        reader.stream.pause()
        self.cluster.transports[2].held.add(1)
        writer.stream.write(DATA[: 3 * CHUNK_BYTES])
        writer.stream.close()
        self.cluster.settle()
        self.deliver_responses()

        reader.stream.resume()
        self.cluster.settle()
        self.assertTrue(reader.received == DATA[: 3 * CHUNK_BYTES])
        self.assertEqual(reader.reason, "")

    def test_paused_reader_holds_at_most_one_window(self):
        writer, reader = self.connect()
        reader.stream.pause()
        self.send_without_responses(writer)
        self.deliver_responses()
        self.cluster.settle(2 * PROBE_S)
        self.assertEqual(self.far.held_bytes, WINDOW_CHUNKS * CHUNK_BYTES)

    def test_window_shrinks_while_much_is_held_for_paused_readers(self):
        self.patch(peer_streams, "HELD_BYTES_MAX", CHUNK_BYTES)
        stalled_writer, stalled_reader = self.connect()
        stalled_reader.stream.pause()
        stalled_writer.stream.write(DATA)
        self.cluster.settle()

        writer, reader = self.connect()
        self.send_without_responses(writer)
        self.assertEqual(len(reader.received), CHUNK_BYTES)

    def test_reset_releases_what_was_held(self):
        writer, reader = self.connect()
        reader.stream.pause()
        self.send_without_responses(writer)
        reader.stream.reset("gone")
        self.deliver_responses()
        self.assertEqual((self.far.held_bytes, self.near.send_slots.tokens), (0, CHUNKS_IN_FLIGHT_MAX))

    def test_lost_chunk_ends_the_stream_instead_of_leaving_a_gap(self):
        writer, reader = self.connect()
        call = self.near.requests.call

        def lose_second_chunk(node, method, content, *arguments):
            is_lost = method == CHUNK and content[1] == 1 + CHUNK_BYTES
            return Deferred() if is_lost else call(node, method, content, *arguments)

        self.patch(self.near.requests, "call", lose_second_chunk)
        writer.stream.write(DATA)
        self.cluster.settle()
        self.assertEqual(len(reader.received), CHUNK_BYTES)
        self.assertIn("data was lost", reader.reason)

    def test_idle_writer_learns_that_the_reader_is_gone(self):
        writer, _ = self.connect()
        self.far.by_id.clear()
        self.cluster.settle(2 * PROBE_S)
        self.assertEqual(writer.reason, "the other node has closed the stream")
