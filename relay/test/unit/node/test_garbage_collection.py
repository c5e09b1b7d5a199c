"""Tests for the scheduling of the cycle collector."""

import gc
import sys
import weakref

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.node.process import garbage_collection
from relay.node.process.garbage_collection import CHECK_S, GC_THRESHOLDS, CollectionScheduler
from relay.util.young_objects import young_objects

YOUNG_MAX = GC_THRESHOLDS[0]


class Cycle:
    def __init__(self):
        self.itself = self


class CollectionSchedulerTests(SynchronousTestCase):
    def setUp(self):
        self.addCleanup(gc.set_threshold, *gc.get_threshold())
        self.addCleanup(gc.unfreeze)
        self.patch(young_objects, "limit", 0)
        self.blocks = 1000
        self.patch(sys, "getallocatedblocks", lambda: self.blocks)
        self.clock = Clock()
        CollectionScheduler(self.clock).start()

    def old_garbage(self):
        """Return a weak reference to a cycle that only a full collection frees."""
        cycle = Cycle()
        gc.collect(1)
        return weakref.ref(cycle)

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

    def test_full_collection_needs_growth(self):
        """When a full collection is due, it runs only once the heap has doubled."""
        self.patch(garbage_collection, "GC_THRESHOLDS", (YOUNG_MAX, 1, 0))
        for _ in range(2):
            garbage = self.old_garbage()
            self.clock.advance(CHECK_S)
            self.assertIsNotNone(garbage())
            self.blocks *= 2
            self.clock.advance(CHECK_S)
            self.assertIsNone(garbage())

    def test_growth_alone_starts_no_full_collection(self):
        """A burst of new sessions does not cause a scan of all of them."""
        garbage = self.old_garbage()
        self.blocks *= 100
        self.clock.advance(CHECK_S)
        self.assertIsNotNone(garbage())
