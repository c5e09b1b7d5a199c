"""A short run of the clustered queue simulation (``relay.test.sim.queues``), and tests that it can fail."""

from __future__ import annotations

from unittest import mock

from twisted.trial.unittest import SynchronousTestCase

from relay.core.queues.cluster.proxy import QueueProxy
from relay.test.sim.queues import World

SEEDS = range(1, 7)


class QueueSimulationTests(SynchronousTestCase):
    """Runs a few seeds; ``python -m relay.test.sim.queues`` runs more."""

    def test_seeds_violate_nothing(self):
        failures = {seed: violations for seed in SEEDS if (violations := World(seed).run())}
        self.assertEqual(failures, {})

    def test_a_bug_is_found(self):
        """The simulation notices if consumers do not follow a change of leader."""
        with mock.patch.object(QueueProxy, "_check_leaders", lambda self: None):
            self.assertTrue(any(World(seed).run() for seed in SEEDS))
