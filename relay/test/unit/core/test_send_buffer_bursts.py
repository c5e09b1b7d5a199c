"""Tests for backlogs that are larger than ``slow.queue_bytes_max``, and for how they are written."""

from __future__ import annotations

from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Slow
from relay.config.loader.load import read
from relay.core.sessions.send_buffer import (
    BORROWER_STALLED_S_MAX,
    CONTROL,
    DROPPABLE,
    JOIN_BYTES_MAX,
    LOSSY,
    Flusher,
    SendBuffer,
)

FRAME = bytes(JOIN_BYTES_MAX)
FRAMES_PER_MIB = 16


class BurstTests(SynchronousTestCase):
    def send_burst(self, slow, mib, flags=DROPPABLE):
        """Send to a transport that is paused, and that pauses again after each write."""
        self.written = []
        self.has_overflowed = False
        self.flusher = Flusher(lambda function: None)
        self.outbox = SendBuffer(self.flusher, self.write, slow, self.overflow)
        self.outbox.pauseProducing()
        for _ in range(mib * FRAMES_PER_MIB):
            self.outbox.send(FRAME, None, flags)

    def write(self, data):
        self.written.append(data)
        self.outbox.pauseProducing()

    def overflow(self):
        self.has_overflowed = True

    def test_reading_client_gets_a_burst_piece_by_piece(self):
        self.send_burst(Slow(), mib=20)
        for second in range(20 * FRAMES_PER_MIB):
            self.flusher.sweep(second)
            self.outbox.resumeProducing()
            self.assertEqual(len(self.written), second + 1)
        self.assertEqual((self.has_overflowed, self.outbox.queued_bytes), (False, 0))

    def test_stalled_client_may_not_keep_borrowing(self):
        self.send_burst(Slow(), mib=2)
        self.flusher.sweep(0)
        self.assertFalse(self.has_overflowed)
        self.flusher.sweep(BORROWER_STALLED_S_MAX)
        self.assertTrue(self.has_overflowed)

    def test_borrowing_has_a_limit(self):
        self.send_burst(Slow(), mib=65)
        self.assertTrue(self.has_overflowed)

    def test_limit_in_a_file_is_strict_even_if_it_equals_the_default(self):
        path = Path(self.mktemp() + ".yaml")
        path.write_text("slow: {queue_bytes_max: 1048576}")
        self.send_burst(read(str(path), {}).slow, mib=2)
        self.assertTrue(self.has_overflowed)

    def test_limit_in_a_variable_is_strict_even_if_it_equals_the_default(self):
        config = read(None, {"RELAY_SLOW__QUEUE_BYTES_MAX": "1048576"})
        self.send_burst(config.slow, mib=2)
        self.assertTrue(self.has_overflowed)

    def test_control_frames_alone_do_not_borrow(self):
        self.send_burst(Slow(), mib=2, flags=CONTROL)
        self.assertTrue(self.has_overflowed)

    def test_dropping_policy_does_not_borrow(self):
        self.send_burst(Slow(policy="drop_oldest"), mib=2)
        self.assertLessEqual(self.outbox.queued_bytes, Slow().queue_bytes_max)

    def test_unreliable_frames_are_dropped_when_borrowing_ends(self):
        self.send_burst(Slow(), mib=70, flags=DROPPABLE | LOSSY)
        self.assertLessEqual(self.outbox.queued_bytes, Slow().queue_bytes_max)
        self.assertFalse(self.has_overflowed)

    def test_closing_waits_for_the_transport(self):
        self.send_burst(Slow(), mib=1)
        self.outbox.close(lambda: self.written.append("closed"))
        self.outbox.send(b"too late")
        self.assertEqual(self.written, [])

        for _ in range(FRAMES_PER_MIB):
            self.outbox.resumeProducing()
        self.assertEqual(self.written, [FRAME] * FRAMES_PER_MIB + ["closed"])

    def test_discarding_keeps_the_rest_of_a_partly_written_frame(self):
        self.send_burst(Slow(), mib=0)
        self.outbox.send(b"rest", None, CONTROL)
        self.outbox.send(b"event", None, DROPPABLE)
        self.outbox.discard_backlog()
        self.outbox.close()
        self.assertEqual(self.written, [b"rest"])
