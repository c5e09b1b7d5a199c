"""Tests for runs (consecutive publications stored as one batch) in a cluster, with real files and in-memory Raft."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.sim.clock import QuickClock
from relay.test.support.clusters.slot_cluster import COMMAND_BYTES_MAX, SlotCluster

FRAMES = [b"frame %d" % number for number in range(10)]


class RunTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = SlotCluster(self.mktemp(), clock=QuickClock())
        self.addCleanup(self.cluster.close)

    def test_every_node_stores_and_delivers_each_frame(self):
        cluster = self.cluster
        runs = [cluster.publish(node, "c", FRAMES[0], more=FRAMES[1:])[0] for node in (1, 2)]
        self.assertEqual([(publication.offset, publication.error) for publication in runs], [(1, None), (11, None)])
        expected = list(enumerate(FRAMES * 2, 1))
        for node in cluster.nodes:
            self.assertEqual(
                [(publication.offset, publication.frame) for publication in cluster.read(node, "c").publications],
                expected,
            )
            self.assertEqual(cluster.nodes[node].told["c"], expected)

    def test_the_largest_run_fits_in_a_command(self):
        history = self.cluster.nodes[1].history
        size = max(size for size in range(COMMAND_BYTES_MAX // 64) if history.takes_run("r", "c", 64, 64 * size))
        (run,) = self.cluster.publish(1, "c", bytes(size), more=[bytes(size)] * 63)
        self.assertEqual((run.offset, run.error), (1, None))
