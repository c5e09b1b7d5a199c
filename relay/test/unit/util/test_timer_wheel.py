"""Tests for many deadlines that share one timer (``relay.util.timer_wheel``)."""

from __future__ import annotations

import sys
from functools import partial

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.busy_clock import BusyClock
from relay.util.scheduler import SLICE_S
from relay.util.timer_wheel import SPARE_BUCKETS, TICK_S, TimerWheel


class DeadlineTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.wheel = TimerWheel(self.clock)
        self.wheel.start()
        self.addCleanup(self.wheel.stop)

    @given(st.lists(st.tuples(st.floats(0, 3), st.booleans()), max_size=30))
    @settings(max_examples=60)
    def test_deadlines_fire_within_one_tick(self, deadlines):
        clock = Clock()
        wheel = TimerWheel(clock)
        wheel.start()
        fired: dict[int, float] = {}

        def record_time(number: int) -> None:
            fired[number] = clock.seconds()

        for number, (delay, cancelled) in enumerate(deadlines):
            call = wheel.call_later(delay, partial(record_time, number))
            if cancelled:
                call.cancel()
        clock.pump([TICK_S] * 70)

        for number, (delay, cancelled) in enumerate(deadlines):
            if cancelled:
                self.assertNotIn(number, fired)
            else:
                self.assertGreaterEqual(fired[number], delay - 1e-9)
                self.assertLessEqual(fired[number], delay + 2 * TICK_S + 1e-9)
        self.assertEqual(len(wheel), 0)

    def test_sleep_ends_after_its_delay(self):
        sleeping = Deferred.fromCoroutine(self.wheel.sleep(1))
        self.clock.advance(1 - TICK_S)
        self.assertNoResult(sleeping)
        self.clock.advance(3 * TICK_S)
        self.successResultOf(sleeping)

    def test_cancelled_sleep_leaves_no_deadline(self):
        sleeping = Deferred.fromCoroutine(self.wheel.sleep(1))
        sleeping.cancel()
        self.failureResultOf(sleeping, CancelledError)
        self.assertEqual(len(self.wheel), 0)

    def test_cancelled_deadlines_do_not_pile_up(self):
        fired = []
        self.wheel.call_later(86400, partial(fired.append, "kept"))
        for _ in range(3 * SPARE_BUCKETS):
            self.wheel.call_later(86400, partial(fired.append, "cancelled")).cancel()
            self.clock.advance(1)
        self.assertLessEqual(len(self.wheel._buckets), SPARE_BUCKETS + 2)
        self.clock.advance(86400)
        self.assertEqual(fired, ["kept"])

    def test_one_that_fails_does_not_stop_the_others(self):
        fired = []
        for failing_callback in (lambda: 1 / 0, sys.exit):
            self.wheel.call_later(0.1, failing_callback)
            self.wheel.call_later(0.1, lambda: fired.append(1))
            self.clock.pump([TICK_S] * 5)
        self.assertEqual(fired, [1, 1])
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError, SystemExit)), 2)

    def test_cancelled_by_another_of_the_same_tick(self):
        fired = []
        first = self.wheel.call_later(0.1, lambda: second.cancel())
        second = self.wheel.call_later(0.1, lambda: fired.append("second"))
        self.clock.pump([TICK_S] * 5)
        self.assertEqual(fired, [])
        first.cancel()

    def test_wheel_catches_up_after_long_sleep(self):
        fired: list[int] = []
        for number in (3, 1, 2):
            self.wheel.call_later(number, partial(fired.append, number))
        self.clock.advance(1e6)
        self.assertEqual(fired, [1, 2, 3])


class SlowDeadlineTests(SynchronousTestCase):
    """Three deadlines are due together, and each takes longer than a time slice."""

    def setUp(self):
        self.clock = BusyClock()
        wheel = TimerWheel(self.clock)
        wheel.start()
        self.fired = []
        self.calls = [wheel.call_later(0, partial(self.fire, number)) for number in range(3)]
        self.clock.spend(TICK_S)
        self.clock.iterate()

    def fire(self, number):
        self.fired.append(number)
        self.clock.spend(2 * SLICE_S)

    def test_one_fires_in_each_iteration(self):
        self.assertEqual(self.fired, [0])
        self.clock.iterate()
        self.assertEqual(self.fired, [0, 1])

    def test_overdue_deadline_can_be_cancelled(self):
        self.calls[1].cancel()
        self.clock.advance(0)
        self.assertEqual(self.fired, [0, 2])


class SleepTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.wheel = TimerWheel(self.clock)
        self.wheel.start()

    def run_for(self, duration_s):
        """Run each timer at its exact time, and return their number."""
        end_s = self.clock.seconds() + duration_s
        wake_ups = 0
        while True:
            (timer,) = self.clock.getDelayedCalls()
            if timer.getTime() > end_s:
                self.clock.advance(end_s - self.clock.seconds())
                return wake_ups
            self.clock.advance(timer.getTime() - self.clock.seconds())
            wake_ups += 1

    def test_distant_deadline_causes_few_wake_ups(self):
        self.wheel.call_later(3600, self.fail)
        self.assertLessEqual(self.run_for(60), 12)

    @given(st.lists(st.tuples(st.floats(0, 7), st.floats(0, 12)), min_size=1, max_size=10))
    def test_deadlines_are_punctual_whenever_they_are_added(self, steps):
        self.setUp()
        delays = []

        def record_delay(due_s):
            delays.append(self.clock.seconds() - due_s)

        for pause_s, timeout_s in steps:
            self.run_for(pause_s)
            self.wheel.call_later(timeout_s, partial(record_delay, self.clock.seconds() + timeout_s))
        self.run_for(13)

        self.assertEqual(len(delays), len(steps))
        self.assertGreaterEqual(min(delays), -1e-9)
        self.assertLessEqual(max(delays), TICK_S + 1e-9)

    def test_deadline_that_another_adds_is_punctual(self):
        fired = []
        self.wheel.call_later(1, lambda: self.wheel.call_later(0, lambda: fired.append(True)))
        self.run_for(1.001 + 2 * TICK_S)
        self.assertEqual(fired, [True])

    def test_deadline_does_not_start_a_stopped_wheel(self):
        self.wheel.stop()
        self.wheel.call_later(0, self.fail)
        self.assertEqual(self.clock.getDelayedCalls(), [])
