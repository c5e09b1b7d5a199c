"""Tests for the scheduling of the cycle collector."""

import gc
import sys
import time
import weakref
from types import SimpleNamespace

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.metrics import MetricsEndpoint
from relay.node.process import garbage_collection
from relay.node.process.garbage_collection import (
    CHECK_S,
    FIRST_SURVIVORS_MAX,
    FREQUENT_GARBAGE_S,
    GC_THRESHOLDS,
    GROWTH_BYTES,
    MIDDLE_COLLECTIONS_MAX,
    RESTING_CHECK_S,
    RESTING_CPU_S,
    SURVIVORS_MAX,
    SWEEP_S,
    CollectionScheduler,
)
from relay.test.support.fixtures.core import Core
from relay.util.collection_pauses import CollectionKind, collection_pauses
from relay.util.young_objects import young_objects

YOUNG_MAX = GC_THRESHOLDS[0]
MIB = 1 << 20


class Cycle:
    def __init__(self):
        self.itself = self


def count_pauses(kind):
    return sum(collection_pauses[kind].counts)


class SchedulerCase(SynchronousTestCase):
    """Runs the real collector in a process that seems to be busy, and to take 200 MiB at first."""

    def start(self, limit_bytes=10_000 * MIB, has_application=True):
        self.addCleanup(gc.set_threshold, *gc.get_threshold())
        self.addCleanup(gc.unfreeze)
        self.patch(young_objects, "limit", 0)
        self.used_bytes = 200 * MIB
        self.trimmable_bytes = 0
        self.patch(garbage_collection, "resident_bytes", lambda: self.used_bytes + self.trimmable_bytes)
        self.patch(garbage_collection, "load_trim_function", lambda: self.trim)
        self.sessions = []
        self.data_bytes = 0
        data_size = SimpleNamespace(table_bytes=lambda: self.data_bytes, total_bytes=lambda: self.data_bytes)
        self.clock = Clock()
        self.time = SimpleNamespace(perf_counter=time.perf_counter, process_time=self.clock.seconds)
        self.patch(garbage_collection, "time", self.time)
        CollectionScheduler(self.clock, self.sessions, limit_bytes, has_application, data_size).start()
        self.addCleanup(gc.callbacks.remove, gc.callbacks[0])

    def trim(self):
        self.trimmable_bytes = 0

    def grow(self, size):
        self.used_bytes += size
        self.clock.advance(CHECK_S)

    def run_middle_collections(self):
        for _ in range(MIDDLE_COLLECTIONS_MAX):
            gc.collect(1)
        self.clock.advance(CHECK_S)

    def old_garbage(self):
        """Return a weak reference to a cycle that no young collection frees."""
        cycle = Cycle()
        gc.collect(1)
        return weakref.ref(cycle)

    def frozen_garbage(self):
        """Return a weak reference to a cycle that only a full collection frees."""
        cycle = Cycle()
        cycle.rows = [[] for _ in range(FIRST_SURVIVORS_MAX)]
        self.run_middle_collections()
        return weakref.ref(cycle)


class YoungCollectionTests(SchedulerCase):
    def setUp(self):
        self.start()

    def test_young_objects_do_not_pile_up_under_churn(self):
        """Replacing old objects with new ones never reaches Python's threshold, but they are collected anyway."""
        sessions = [Cycle.__new__(Cycle) for _ in range(10 * YOUNG_MAX)]
        gc.collect(1)
        for index in range(len(sessions)):
            sessions[index] = Cycle.__new__(Cycle)
            if index % 1000 == 0:
                self.clock.advance(CHECK_S)
        self.assertLess(len(gc.get_objects(0)) + len(gc.get_objects(1)), 2 * YOUNG_MAX)

    def test_young_objects_do_not_pile_up_within_one_iteration(self):
        """The same holds when so many sessions close at once that no timer runs in between."""
        sessions = [Cycle.__new__(Cycle) for _ in range(10 * YOUNG_MAX)]
        gc.collect(1)
        for index in range(len(sessions)):
            sessions[index] = Cycle.__new__(Cycle)
            young_objects.count_close()
        self.assertLess(len(gc.get_objects(0)) + len(gc.get_objects(1)), 2 * YOUNG_MAX)

    def test_other_threads_never_run_while_the_young_objects_are_referenced(self):
        """A thread can take over at any call, and a second reference would break a tuple that it is building."""
        gc.collect(1)
        young = []
        counts = set()
        self.addCleanup(sys.setprofile, sys.getprofile())
        sys.setprofile(lambda frame, event, argument: counts.add(sys.getrefcount(young)))
        young_objects.check()
        sys.setprofile(None)
        self.assertEqual(counts, {sys.getrefcount(young)})


class RestTests(SchedulerCase):
    def rest(self, has_application):
        self.start(has_application=has_application)
        self.time.process_time = lambda: 0.0
        self.counted_at = []
        self.patch(young_objects, "check", lambda: self.counted_at.append(self.clock.seconds()))
        self.clock.pump([1] * 60)

    def next_check_s(self):
        return self.clock.getDelayedCalls()[0].getTime() - self.clock.seconds()

    def test_young_objects_are_counted_only_after_some_work(self):
        self.rest(has_application=True)
        self.time.process_time = lambda: RESTING_CPU_S
        self.clock.pump([1] * 3)
        self.assertEqual(self.counted_at, [61])

    def test_growth_of_an_application_is_noticed_as_soon_as_ever(self):
        self.rest(has_application=True)
        garbage = self.old_garbage()
        self.grow(GROWTH_BYTES)
        self.assertIsNone(garbage())

    def test_node_without_application_checks_less_often_until_it_works(self):
        self.rest(has_application=False)
        self.assertAlmostEqual(self.next_check_s(), RESTING_CHECK_S)
        self.time.process_time = lambda: RESTING_CPU_S
        self.clock.advance(1)
        self.assertAlmostEqual(self.next_check_s(), CHECK_S)


class OldCollectionTests(SchedulerCase):
    def test_growth_in_bytes_frees_old_garbage(self):
        self.start()
        garbage = self.old_garbage()
        self.grow(GROWTH_BYTES - 1)
        self.assertIsNotNone(garbage())
        self.grow(1)
        self.assertIsNone(garbage())

    def test_metrics_show_the_pause(self):
        self.start()
        expected = count_pauses(CollectionKind.OLD) + 1
        self.grow(GROWTH_BYTES)
        body, _ = MetricsEndpoint(Core().gate).encode_families()
        self.assertIn(f'relay_gc_pause_seconds_count{{kind="old"}} {expected}.0', body.decode())

    def test_less_growth_is_enough_in_a_small_container(self):
        self.start(limit_bytes=256 * MIB)
        garbage = self.old_garbage()
        self.grow(8 * MIB)
        self.assertIsNone(garbage())

    def test_memory_that_is_in_use_causes_one_collection(self):
        self.start()
        before = count_pauses(CollectionKind.OLD)
        self.grow(500 * MIB)
        self.clock.pump([CHECK_S] * 100)
        self.assertEqual(count_pauses(CollectionKind.OLD), before + 1)

    def test_freed_memory_does_not_postpone_the_next_collection(self):
        self.start()
        for _ in range(2):
            garbage = self.old_garbage()
            self.trimmable_bytes = GROWTH_BYTES
            self.clock.advance(CHECK_S)
            self.assertIsNone(garbage())

    def test_idle_node_frees_its_garbage_in_the_end(self):
        self.start()
        garbage = self.old_garbage()
        self.clock.advance(SWEEP_S)
        self.assertIsNone(garbage())

    def test_work_in_progress_is_freed_by_the_next_collection(self):
        self.start()
        cycle = Cycle()
        garbage = weakref.ref(cycle)
        self.grow(GROWTH_BYTES)
        del cycle
        self.grow(GROWTH_BYTES)
        self.assertIsNone(garbage())

    def test_objects_to_scan_do_not_pile_up_while_the_size_is_level(self):
        self.start()
        kept = []
        for _ in range(50):
            kept.append([[] for _ in range(10_000)])
            self.clock.advance(CHECK_S)
        self.assertLess(len(gc.get_objects()), 150_000)


class FirstFreezeTests(SchedulerCase):
    """The process holds as many objects as one user's sessions can have."""

    def setUp(self):
        self.start()
        self.kept = [[] for _ in range(3 * SURVIVORS_MAX)]
        self.run_middle_collections()
        self.clock.advance(FREQUENT_GARBAGE_S)

    def leave_garbage(self, interval_s):
        for _ in range(3):
            self.clock.advance(interval_s)
            garbage = self.old_garbage()
            self.grow(GROWTH_BYTES)
            self.assertIsNone(garbage())

    def test_growth_does_not_scan_the_objects_of_the_start_up(self):
        before = count_pauses(CollectionKind.FULL)
        self.grow(200 * MIB)
        self.assertEqual(count_pauses(CollectionKind.FULL), before)

    def test_large_tables_are_not_scanned_again_and_again(self):
        self.data_bytes = 20 * MIB
        self.grow(20 * MIB)
        self.assertLess(len(gc.get_objects()), SURVIVORS_MAX)

    def test_many_sessions_are_not_scanned_again_and_again(self):
        self.sessions.extend(range(1000))
        self.grow(20 * MIB)
        self.assertLess(len(gc.get_objects()), SURVIVORS_MAX)

    def test_objects_that_are_freed_at_once_cause_no_old_collection(self):
        before = count_pauses(CollectionKind.OLD)
        self.run_middle_collections()
        self.assertEqual(count_pauses(CollectionKind.OLD), before)

    def test_new_objects_cause_an_old_collection(self):
        garbage = self.old_garbage()
        self.kept += [[] for _ in range(2 * YOUNG_MAX)]
        self.run_middle_collections()
        self.assertIsNone(garbage())

    def test_occasional_garbage_freezes_nothing(self):
        self.leave_garbage(FREQUENT_GARBAGE_S)
        self.assertGreater(len(gc.get_objects()), len(self.kept))

    def test_frequent_garbage_freezes_the_survivors(self):
        self.leave_garbage(CHECK_S)
        self.assertLess(len(gc.get_objects()), SURVIVORS_MAX)


class FullCollectionTests(SchedulerCase):
    def test_growth_by_half_frees_frozen_garbage(self):
        self.start()
        garbage = self.frozen_garbage()
        self.grow(80 * MIB)
        self.assertIsNotNone(garbage())
        self.grow(20 * MIB)
        self.assertIsNone(garbage())

    def test_sessions_that_come_and_go_cause_none(self):
        self.start()
        garbage = self.frozen_garbage()
        self.sessions.extend(range(15_000))
        self.grow(500 * MIB)
        self.sessions.clear()
        self.run_middle_collections()
        self.assertIsNotNone(garbage())

    def test_data_that_comes_and_goes_causes_none(self):
        self.start()
        garbage = self.frozen_garbage()
        self.data_bytes = 500 * MIB
        self.grow(500 * MIB)
        self.data_bytes = 0
        self.run_middle_collections()
        self.assertIsNotNone(garbage())

    def test_growth_beside_the_data_frees_frozen_garbage(self):
        self.start()
        garbage = self.frozen_garbage()
        self.data_bytes = 500 * MIB
        self.grow(500 * MIB)
        self.grow(100 * MIB)
        self.assertIsNone(garbage())

    def test_data_explains_growth_only_once(self):
        self.start()
        self.frozen_garbage()
        self.data_bytes = 500 * MIB
        self.grow(600 * MIB)
        garbage = self.frozen_garbage()
        self.grow(400 * MIB)
        self.assertIsNone(garbage())

    def test_it_runs_halfway_to_the_limit_at_the_latest(self):
        self.start(limit_bytes=300 * MIB)
        garbage = self.frozen_garbage()
        self.sessions.extend(range(15_000))
        self.grow(50 * MIB)
        self.assertIsNone(garbage())

    def test_node_at_its_limit_does_not_repeat_it(self):
        self.start(limit_bytes=300 * MIB)
        self.frozen_garbage()
        before = count_pauses(CollectionKind.FULL)
        self.grow(100 * MIB)
        self.clock.pump([CHECK_S] * 3)
        self.assertEqual(count_pauses(CollectionKind.FULL), before + 1)

    def test_one_more_follows_a_burst(self):
        self.start()
        self.frozen_garbage()
        self.grow(100 * MIB)
        before = count_pauses(CollectionKind.FULL)
        self.clock.pump([SWEEP_S] * 3)
        self.assertEqual(count_pauses(CollectionKind.FULL), before + 1)

    def test_node_without_an_application_also_waits_for_many_middle_collections(self):
        self.start(has_application=False)
        garbage = self.frozen_garbage()
        self.grow(1000 * MIB)
        self.assertIsNotNone(garbage())
        for _ in range(GC_THRESHOLDS[2] // MIDDLE_COLLECTIONS_MAX):
            self.run_middle_collections()
        self.assertIsNone(garbage())

    def test_application_can_collect_frozen_garbage_itself(self):
        self.start()
        garbage = self.frozen_garbage()
        gc.collect()
        self.assertIsNone(garbage())

    def test_survivors_are_frozen_again(self):
        self.start()
        self.frozen_garbage()
        gc.collect()
        self.assertLess(len(gc.get_objects()), 1000)
