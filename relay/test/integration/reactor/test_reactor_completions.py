"""Tests for the pipes through which the reactor and the stores' threads wake each other."""

import os
import threading
from contextvars import ContextVar

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.reactor import ReactorTestCase
from relay.util.thread_wakeup import ThreadWakeup, completion_scheduler


class CompletionTests(ReactorTestCase):
    def run_calls(self, *functions):
        """Schedule ``functions``, and run the reactor until it has called them."""

        async def body():
            schedule = completion_scheduler(self.reactor)
            done = Deferred()
            for function in functions:
                schedule(function)
            schedule(done.callback, None)
            await done

        self.drive(body)

    def test_calls_of_each_thread_arrive_in_order(self):
        numbers = list(range(5000))
        received = [[], [], []]

        def report(schedule, results, done):
            for number in numbers:
                schedule(results.append, number)
            schedule(done.callback, None)

        async def body():
            schedule = completion_scheduler(self.reactor)
            ends = [Deferred() for _ in received]
            for results, done in zip(received, ends, strict=True):
                threading.Thread(target=report, args=(schedule, results, done)).start()
            for done in ends:
                await done

        self.drive(body)
        self.assertEqual(received, [numbers] * 3)

    def test_call_that_is_added_during_another_waits_for_the_next_iteration(self):
        events = []

        async def body():
            schedule = completion_scheduler(self.reactor)
            done = Deferred()

            def first():
                schedule(events.append, "second")
                schedule(done.callback, None)
                self.reactor.callAtTurnEnd(lambda: events.append("end of the iteration"))

            schedule(first)
            await done

        self.drive(body)
        self.assertEqual(events, ["end of the iteration", "second"])

    def test_failure_is_logged_and_later_calls_run(self):
        self.run_calls(lambda: 1 / 0)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_call_does_not_inherit_the_variables_of_another(self):
        tenant = ContextVar("tenant", default="nobody")
        seen = []
        self.run_calls(lambda: tenant.set("ann"), lambda: seen.append(tenant.get()))
        self.assertEqual(seen, ["nobody"])


class ThreadWakeupTests(SynchronousTestCase):
    def test_late_wake_does_not_write_to_a_reused_descriptor(self):
        closed = ThreadWakeup()
        closed.close()
        read_end, write_end = os.pipe()
        self.addCleanup(os.close, read_end)
        closed.wake()
        os.close(write_end)
        self.assertEqual(os.read(read_end, 1), b"")
