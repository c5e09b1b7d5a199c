"""Tests for periodic timers that share their wake-ups (``relay.util.beat``)."""

from twisted.internet.task import Clock, LoopingCall
from twisted.trial.unittest import SynchronousTestCase

from relay.util.beat import delay_to_beat, start_aligned


class BeatTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.clock.advance(0.125)
        delay_to_beat(self.clock, 1)

    def test_beats_count_from_the_first_use_of_the_clock(self):
        self.clock.advance(7.25)
        self.assertEqual(delay_to_beat(self.clock, 1), 0.75)

    def test_rounding_does_not_repeat_a_beat(self):
        self.clock.advance(1_800_000_000)
        for _ in range(100):
            delay_s = delay_to_beat(self.clock, 0.1)
            self.assertAlmostEqual(delay_s, 0.1, places=4)
            self.clock.advance(delay_s)

    def test_looping_call_joins_the_beats_after_one_interval(self):
        times = []
        loop = LoopingCall(lambda: times.append(self.clock.seconds()))
        loop.clock = self.clock
        self.clock.advance(0.25)
        start_aligned(loop, 1)
        self.clock.pump([0.25] * 12)
        self.assertEqual(times, [1.375, 2.125, 3.125])
