"""Tests which lost nodes the admin API lists."""

from twisted.trial.unittest import SynchronousTestCase

from relay.node.cluster.status import describe_peers
from relay.test.support.clusters.message_cluster import MessageCluster

FORGET_S = 3


class ReplacedNodeTests(SynchronousTestCase):
    """Node 2 has crashed, and has returned as node 3."""

    def setUp(self):
        self.cluster = MessageCluster(2, forget_s=FORGET_S)
        self.cluster.kill(2)
        del self.cluster.cores[2]
        self.cluster.begin(3)
        self.cluster.join(3)
        self.cluster.settle(1)

    def up_by_node(self, **options):
        return {peer.node: peer.up for peer in describe_peers(self.cluster.messages[1], **options)}

    def test_recently_lost_node_is_listed(self):
        self.assertEqual(self.up_by_node(omit_expired=True), {"2": False, "3": True})

    def test_expired_node_is_omitted(self):
        self.cluster.settle(2 * FORGET_S)
        self.assertEqual(self.up_by_node(omit_expired=True), {"3": True})

    def test_expired_node_is_listed_by_default(self):
        self.cluster.settle(2 * FORGET_S)
        self.assertEqual(self.up_by_node(), {"2": False, "3": True})
