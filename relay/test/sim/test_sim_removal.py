"""Tests what a node reports when it returns to a cluster that has removed it meanwhile."""

from random import Random

from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.membership.removed_nodes import REMOVED_FEATURE
from relay.cluster.service import KV_GROUP
from relay.config.cluster import Cluster
from relay.node.cluster.health import ClusterHealth
from relay.test.sim.hosts import PORT, Host, Network

SETTLE_S = 10.0


class RemovalWhileDownTests(SynchronousTestCase):
    def setUp(self):
        self.network = Network(Random(1), lambda host: None)
        for number in (1, 2, 3):
            Host(self.network, Cluster(node=number, size=3, listen=f"tcp:{PORT}", find=("sim",), look_s=0.5)).start()
        self.network.run(SETTLE_S)
        *self.others, self.absent = self.network.hosts
        self.absent.kill()
        self.network.run(SETTLE_S)

    def change_membership(self, change):
        leader = next(host for host in self.others if host.leader == host.config.node)
        errors = []
        getattr(leader.service.groups.groups[KV_GROUP], change)(3, lambda *outcome: errors.append(outcome[-1]))
        self.network.run(SETTLE_S)
        self.assertEqual(errors, [None])

    def bring_back(self):
        self.absent.start()
        self.network.run(SETTLE_S)

    def reports_removal(self):
        service = self.absent.service
        health = ClusterHealth(
            node=3,
            founder=True,
            groups=lambda: service.groups,
            slots=None,
            absent=service.absent_nodes,
            now_s=self.absent.seconds,
            unready_after_s=5.0,
            has_startup_grace=True,
            is_reported_as_removed=service.is_reported_as_removed,
        )
        return "removed" in [problem.kind for problem in health.problems()]

    def test_removed_node_says_so(self):
        self.change_membership("remove")
        self.bring_back()
        self.assertTrue(self.reports_removal())

    def test_others_remember_the_removal_after_a_restart(self):
        self.change_membership("remove")
        for host in self.others:
            host.crash()
        self.network.run(SETTLE_S)
        self.bring_back()
        self.assertTrue(self.reports_removal())

    def test_member_never_says_so(self):
        self.absent.start()
        for _ in range(300):
            self.network.run(0.01)
            self.assertFalse(self.reports_removal())

    def test_word_of_one_voter_is_not_enough(self):
        self.change_membership("remove")
        self.others[0].kill()
        self.bring_back()
        self.assertFalse(self.reports_removal())

    def test_outdated_word_is_forgotten_once_there_is_a_leader(self):
        for host in self.others:
            host.service.features.append(REMOVED_FEATURE)
        self.bring_back()
        for host in self.others:
            host.kill()
        self.network.run(SETTLE_S)
        self.assertEqual((self.absent.leader, self.reports_removal()), (0, False))

    def test_node_that_was_added_back_does_not_say_so_in_a_later_outage(self):
        self.change_membership("remove")
        self.bring_back()
        self.change_membership("add_learner")
        self.change_membership("promote")
        for host in self.others:
            host.kill()
        self.network.run(SETTLE_S)
        self.assertEqual((self.absent.leader, self.reports_removal()), (0, False))
