"""A short run of the partition simulation (``relay.test.sim.partitions``), and tests that it can fail."""

from __future__ import annotations

import shutil

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.core.auth.revocation_entries import Revocation
from relay.core.auth.revocation_sync import REPLICATE_S
from relay.core.channels.continuity import Continuity
from relay.errors import Unavailable
from relay.test.sim.partitions import World
from relay.wire import kinds

SEEDS = range(1, 4)


class PartitionSimulationTests(SynchronousTestCase):
    def test_seeds_violate_nothing(self):
        """Events stay in order, and everything converges after the faults."""
        failures = {seed: violations for seed in SEEDS if (violations := World(seed).run())}
        self.assertEqual(failures, {})

    def test_a_bug_is_found(self):
        """The simulation notices if offsets are not checked."""
        self.patch(Continuity, "advance", lambda *_: True)
        self.assertTrue(any(World(seed).run() for seed in SEEDS))


class ConvergenceTests(SynchronousTestCase):
    """Node 3 is isolated while it is given a revocation and last values."""

    def test_minority_converges(self):
        """The revocation reaches all nodes, and the node replaces its last values with the log's."""
        world = World(1)
        self.addCleanup(shutil.rmtree, world.directory)
        self.addCleanup(world.cluster.close)
        ann = world.cluster.messages.connect(3)
        ann.send(kinds.PUBLISH, "state", b"agreed", flags=kinds.RETAINED)
        world.pass_time(0.5)

        world.cluster.partition(3)
        world.pass_time(8.0)
        for name in ("state", "new"):
            ann.send(kinds.PUBLISH, name, b"rejected", flags=kinds.RETAINED)
        revoking = Deferred.fromCoroutine(world.revocation_syncs[3].store(Revocation(realm="default", token="t")))
        world.pass_time(REPLICATE_S + 0.1)
        self.assertEqual(self.failureResultOf(revoking, Unavailable).value.outcome, "unknown")

        world.pass_time(12.0)
        world.heal()
        world.pass_time(8.0)
        self.assertEqual([len(world.revocations[node]) for node in (1, 2)], [1, 1])
        values = world.cluster.cores[3].router.last_values
        self.assertEqual((values.get("default", "state").event.body, values.get("default", "new")), (b"agreed", None))
