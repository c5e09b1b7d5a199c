"""A short run of the durable storage simulation (``relay.test.sim.slots``), and tests that it can fail."""

from __future__ import annotations

from unittest import mock

from twisted.trial.unittest import SynchronousTestCase

from relay.store.sqlite.replica.writer import ReplicaIdempotencyKeys
from relay.test.sim.slots import World


class SlotSimulationTests(SynchronousTestCase):
    """Runs a few seeds; ``python -m relay.test.sim.slots`` runs more."""

    def test_seeds_violate_nothing(self):
        failures = {seed: violations for seed in (1, 2) if (violations := World(seed).run())}
        self.assertEqual(failures, {})

    def test_changing_the_placement_of_leaders_violates_nothing(self):
        self.assertEqual(World(10).run(), [])

    def test_a_bug_is_found(self):
        """The simulation notices if idempotency keys are ignored."""
        with mock.patch.object(ReplicaIdempotencyKeys, "find", lambda *_: None):
            self.assertTrue(World(1).run())
