"""A short run of the messaging simulation (``relay.test.sim.messages``), and tests that it can fail."""

from __future__ import annotations

from unittest import mock

from twisted.trial.unittest import SynchronousTestCase

from relay.internode.peers import PeerNodes
from relay.test.sim.messages import World

SEEDS = range(1, 7)


class MessageSimulationTests(SynchronousTestCase):
    """Runs a few seeds; ``python -m relay.test.sim.messages`` runs more."""

    def test_seeds_violate_nothing(self):
        failures = {seed: violations for seed in SEEDS if (violations := World(seed).run())}
        self.assertEqual(failures, {})

    def test_a_bug_is_found(self):
        """The simulation notices if nodes do not reconcile their state after an outage."""
        with mock.patch.object(PeerNodes, "_report_if_ready", lambda *_: None):
            self.assertTrue(any(World(seed).run() for seed in SEEDS))
