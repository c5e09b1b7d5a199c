"""Tests for rate-limiting repeated log messages (``relay.util.log_throttle``)."""

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.util.log_throttle import KEYS_MAX, LogThrottle


class LogThrottleTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()

    def test_one_message_per_key_and_period(self):
        throttle = LogThrottle(self.clock, 10)
        self.assertEqual([throttle.check(key) for key in "aaba"], [0, None, 0, None])
        self.clock.advance(9)
        self.assertIsNone(throttle.check("a"))
        self.clock.advance(1)
        self.assertEqual([throttle.check(key) for key in "aba"], [3, 0, None])

    def test_logged_recently_does_not_count(self):
        throttle = LogThrottle(self.clock, 10)
        self.assertFalse(throttle.logged_recently("a"))
        self.assertTrue(throttle.allows("a"))
        self.assertTrue(throttle.logged_recently("a"))
        self.clock.advance(10)
        self.assertFalse(throttle.logged_recently("a"))
        self.assertEqual(throttle.check("a"), 0)

    def test_too_many_keys_evict_the_oldest(self):
        throttle = LogThrottle(self.clock)
        self.assertEqual([throttle.check(0), throttle.check(0)], [0, None])
        self.assertTrue(all(throttle.allows(key) for key in range(1, KEYS_MAX + 1)))
        self.assertEqual([throttle.check(1), throttle.check(0)], [None, 0])

    def test_lines_max_counts_overflow_but_not_repeats(self):
        throttle = LogThrottle(self.clock, 10, lines_max=2)
        self.assertEqual([throttle.check(key) for key in "abacd"], [0, 0, None, None, None])
        self.assertEqual(throttle.overflow, 2)

    def test_lines_max_applies_to_a_sliding_window(self):
        throttle = LogThrottle(self.clock, 10, lines_max=2)
        allowed = []
        for key, at in (("a", 0), ("b", 5), ("a", 10), ("c", 14), ("c", 15), ("d", 19), ("d", 20)):
            self.clock.advance(at - self.clock.seconds())
            if throttle.allows(key):
                allowed.append(at)
        self.assertEqual(allowed, [0, 5, 10, 15, 20])
