"""Tests for ``node.profile`` in one process."""

import cProfile
import gzip
import marshal
import sys
import threading
import time

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers.profiles import ProfileOperations
from relay.admin.schema.profiles import PROFILE, SECONDS_MAX, TakeProfile
from relay.errors import BadBody, Conflict, Denied


def busy_function():
    pass


def blocking_function():
    end = time.perf_counter() + 0.1
    while time.perf_counter() < end:
        for _ in range(100_000):
            pass


def idle_function():
    time.sleep(0.001)


class ProfileTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.dispatcher = AdminDispatcher(self.clock)
        self.operations = ProfileOperations(self.dispatcher, self.clock, 0)
        self.addCleanup(self.operations.finish)

    def profile(self, node="", **caller):
        request = TakeProfile(seconds=5, node=node)
        return Deferred.fromCoroutine(self.dispatcher.execute(PROFILE, request, Caller(name="ann", **caller)))

    def test_calls_are_counted_for_the_requested_time(self):
        profiling = self.profile()
        self.clock.callLater(4, busy_function)
        self.clock.callLater(6, busy_function)
        self.clock.pump([4, 1, 1])
        (profile,) = self.successResultOf(profiling).profiles
        calls = {name: row[0] for (_, _, name), row in marshal.loads(gzip.decompress(profile.data)).items()}
        self.assertEqual((calls["busy_function"], profile.seconds, sys.getprofile()), (1, 5, None))

    def test_time_of_the_event_loop_is_not_given_to_an_idle_thread(self):
        finished = threading.Event()

        def idle():
            while not finished.is_set():
                idle_function()

        thread = threading.Thread(target=idle)
        thread.start()
        self.addCleanup(thread.join)
        self.addCleanup(finished.set)
        profiling = self.profile()
        blocking_function()
        self.clock.advance(5)

        (profile,) = self.successResultOf(profiling).profiles
        total_s = {name: row[3] for (_, _, name), row in marshal.loads(gzip.decompress(profile.data)).items()}
        self.assertNotIn("idle_function", total_s)
        self.assertGreaterEqual(total_s["blocking_function"], 0.1)

    def test_one_profile_runs_at_a_time(self):
        first = self.profile()
        self.assertIn("being profiled already", str(self.failureResultOf(self.profile(), Conflict).value))
        self.clock.advance(5)
        self.successResultOf(first)
        self.assertNoResult(self.profile())

    def test_another_profiler_is_left_alone(self):
        with cProfile.Profile():
            profiling = self.profile()
        self.assertIn("another profiler", str(self.failureResultOf(profiling, Conflict).value))

    def test_stopping_node_returns_what_it_has(self):
        profiling = self.profile()
        self.clock.advance(2)
        self.operations.finish()
        self.assertEqual(self.successResultOf(profiling).profiles[0].seconds, 2)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_operator_is_denied(self):
        self.failureResultOf(self.profile(permissions=frozenset(("read", "publish", "operate"))), Denied)

    def test_admin_of_one_realm_is_denied(self):
        self.failureResultOf(self.profile(realm="acme"), Denied)

    def test_whole_cluster_cannot_be_profiled_at_once(self):
        self.failureResultOf(self.profile(node="all"), BadBody)

    def test_time_is_bounded(self):
        for seconds in (0, SECONDS_MAX + 1, float("nan")):
            self.assertRaises(msgspec.ValidationError, msgspec.convert, {"seconds": seconds}, TakeProfile)
