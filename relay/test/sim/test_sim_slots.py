"""A short run of the durable storage simulation (``relay.test.sim.slots``), and tests that it can fail."""

from __future__ import annotations

from unittest import mock

from twisted.trial.unittest import SynchronousTestCase

from relay.store.sqlite.replica.writer import ReplicaIdempotencyKeys
from relay.test.sim.slots import World


class SlotSimulation(SynchronousTestCase):
    """Runs two seeds; ``python -m relay.test.sim.slots`` runs more."""

    def test_seeds_violate_nothing(self):
        """Nothing acknowledged is lost, doubled or out of order, whatever nodes and links do."""
        found = {seed: violations for seed in (1, 2) if (violations := World(seed).run())}
        self.assertEqual(found, {})

    def test_a_bug_is_found(self):
        """Keys that nobody remembers are noticed."""
        with mock.patch.object(ReplicaIdempotencyKeys, "find", lambda *_: None):
            self.assertTrue(World(1).run())
