"""Tests that aioquic limits the gaps that a peer may leave in a stream, since relay has no limit of its own."""

import tracemalloc

from aioquic.quic.packet import QuicFrameType
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.listener import publication
from relay.test.support.fixtures.quic import Client, QuicHarness
from relay.wire.quic_connection import SESSION_STREAM, WINDOW_BYTES

GAPS_MAX = 1024
STREAM_WITH_OFFSET_AND_LENGTH = QuicFrameType.STREAM_BASE | 0x06
UNIDIRECTIONAL_STREAM = 2
FRAME_BYTES_MAX = 12


class GapTests(SynchronousTestCase):
    def setUp(self):
        self.world = QuicHarness()
        self.client = Client(self.world).connect()

    def leave_gaps(self, count, frame_type, *stream_id, spacing=2, start=10_000):
        """Send ``count`` single bytes, none of which touches another or the start of the stream."""
        offsets = [start + spacing * number for number in range(count)]

        def write_frames(builder, space):
            while offsets and builder.remaining_flight_space > FRAME_BYTES_MAX:
                frame = builder.start_frame(frame_type, FRAME_BYTES_MAX)
                for number in (*stream_id, offsets.pop(), 1):
                    frame.push_uint_var(number)
                frame.push_bytes(b"x")

        self.client.connection._write_connection_limits = write_frames
        self.world.settle(1)

    def assert_limited(self, frame_type, *stream_id):
        self.leave_gaps(2 * GAPS_MAX, frame_type, *stream_id)
        self.assertIsNotNone(self.client.over)
        self.assertIn("gaps", self.client.over[0])

    def test_session_stream(self):
        self.assert_limited(STREAM_WITH_OFFSET_AND_LENGTH, SESSION_STREAM)

    def test_unidirectional_stream(self):
        self.assert_limited(STREAM_WITH_OFFSET_AND_LENGTH, UNIDIRECTIONAL_STREAM)

    def test_handshake_stream(self):
        self.assert_limited(QuicFrameType.CRYPTO)

    def test_wide_gap_takes_no_memory(self):
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        self.leave_gaps(1, STREAM_WITH_OFFSET_AND_LENGTH, SESSION_STREAM, start=WINDOW_BYTES - 10_000)

        _, peak_bytes = tracemalloc.get_traced_memory()
        self.assertIsNone(self.client.over)
        self.assertLess(peak_bytes, WINDOW_BYTES // 4)

    def test_client_at_the_limit_is_served(self):
        # These gaps are about as wide as lost packets. aioquic allows fewer narrow ones.
        self.leave_gaps(GAPS_MAX, STREAM_WITH_OFFSET_AND_LENGTH, SESSION_STREAM, spacing=1000)
        self.client.send(publication("first"))
        self.assertEqual((self.client.over, len(self.world.heard)), (None, 1))
