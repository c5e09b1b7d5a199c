"""A short run of the session migration simulation (``relay.test.sim.moves``), and tests that it can fail."""

from __future__ import annotations

from unittest import mock

from twisted.trial.unittest import SynchronousTestCase

from relay.internode.startup_sync import StartupSync
from relay.test.sim.moves import World

SEEDS = range(1, 5)


class MoveSimulationTests(SynchronousTestCase):
    """Runs a few seeds; ``python -m relay.test.sim.moves`` runs more."""

    def test_seeds_violate_nothing(self):
        failures = {seed: violations for seed in SEEDS if (violations := World(seed).run())}
        self.assertEqual(failures, {})

    def test_a_bug_is_found(self):
        """The simulation notices if nodes serve clients before their links are up."""
        with mock.patch.object(StartupSync, "begin", lambda *_: None):
            self.assertTrue(any(World(seed).run() for seed in SEEDS))
