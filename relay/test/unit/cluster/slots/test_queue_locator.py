"""Tests that only the true leader of a Raft group has its leadership of a queue confirmed."""

from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.slots.queue_locator import QueueLocator
from relay.errors import Unavailable
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.clusters.slot_cluster import SlotCluster


class ConfirmationTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = SlotCluster(self.mktemp())
        self.addCleanup(self.cluster.close)
        self.leader = self.cluster.leader("jobs")
        self.followers = [node for node in self.cluster.nodes if node != self.leader]

    def locator(self, node):
        return QueueLocator(node, self.cluster.nodes[node].slots, MessageCluster(1).messages[1])

    def confirm(self, node):
        confirmation = self.locator(node).confirm_leadership("r", "jobs")
        self.cluster.until(lambda: confirmation.called)
        return confirmation

    def test_leader_is_confirmed(self):
        self.successResultOf(self.confirm(self.leader))

    def test_follower_is_not_confirmed(self):
        self.failureResultOf(self.confirm(self.followers[0]), Unavailable)

    def test_leader_that_is_cut_off_is_not_confirmed(self):
        for follower in self.followers:
            self.cluster.groups.cut(self.leader, follower)
        self.failureResultOf(self.confirm(self.leader), Unavailable)

    def test_dead_node_remains_a_member(self):
        self.cluster.kill(self.followers[0])
        self.assertEqual(self.locator(self.leader).members("r", "jobs"), {1, 2, 3})
