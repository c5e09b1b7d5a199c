"""Tests for running bulk work in time slices (``relay.util.scheduler``)."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.busy_clock import BusyClock
from relay.util.scheduler import SLICE_S, Scheduler


class SchedulerTests(SynchronousTestCase):
    def setUp(self):
        self.clock = BusyClock()
        self.scheduler = Scheduler(self.clock)
        self.done = ""

    def job(self, steps, step_s=0.6 * SLICE_S):
        """Record one letter for each step. By default, a slice ends after two steps."""
        for step in steps:
            self.clock.spend(step_s)
            self.done += step
            yield

    def test_job_is_not_interrupted_while_the_clock_stands_still(self):
        self.scheduler.run(self.job("a" * 10_000, step_s=0))
        self.assertEqual(len(self.done), 10_000)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_long_job_gets_one_slice_per_iteration(self):
        self.scheduler.run(self.job("abcde"))
        self.assertEqual(self.done, "ab")
        self.clock.iterate()
        self.assertEqual(self.done, "abcd")

    def test_new_job_gets_one_step_while_others_wait(self):
        self.scheduler.run_later(self.job("abc"))
        self.scheduler.run(self.job("ABC"))
        self.assertEqual(self.done, "A")

    def test_jobs_take_turns(self):
        self.scheduler.run_later(self.job("abcd"))
        self.scheduler.run_later(self.job("ABCD"))
        self.clock.advance(0)
        self.assertEqual(self.done, "abABcdCD")

    def test_failing_job_does_not_stop_the_others(self):
        self.scheduler.run_later(1 / number for number in [0])
        self.scheduler.run_later(self.job("a"))
        self.clock.iterate()
        self.assertEqual(self.done, "a")
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_finish_completes_jobs_and_leaves_no_timer(self):
        self.scheduler.run(self.job("abcdefg"))
        self.scheduler.finish()
        self.assertEqual(self.done, "abcdefg")
        self.assertEqual(self.clock.getDelayedCalls(), [])
