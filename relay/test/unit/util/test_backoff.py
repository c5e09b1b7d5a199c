"""Tests for exponential backoff and jitter (``relay.util.backoff``)."""

from twisted.trial.unittest import SynchronousTestCase

from relay.util.backoff import Backoff, backoff_s, equal_jitter


class BackoffTests(SynchronousTestCase):
    def test_doubles_up_to_the_limit(self):
        self.assertEqual([backoff_s(0.5, 3, doublings) for doublings in range(5)], [0.5, 1, 2, 3, 3])

    def test_many_failures_do_not_overflow(self):
        self.assertEqual(backoff_s(0.001, 86_400, 10**9), 86_400)

    def test_zero_stays_zero(self):
        self.assertEqual(backoff_s(0, 300, 10**9), 0)

    def test_equal_jitter_covers_the_upper_half(self):
        self.assertEqual([equal_jitter(8, random) for random in (0, 0.5, 1)], [4, 6, 8])

    def test_sequence_and_reset(self):
        backoff = Backoff(0.5, 3)
        self.assertEqual([backoff.next_s() for _ in range(5)], [0.5, 1, 2, 3, 3])
        backoff.reset()
        self.assertEqual([backoff.next_s() for _ in range(2)], [0.5, 1])

    def test_no_limit_by_default(self):
        backoff = Backoff(1)
        for _ in range(20):
            backoff.increase()
        self.assertEqual(backoff.delay_s, 2**20)
