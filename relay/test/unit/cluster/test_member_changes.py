"""Tests that a command that changes the members succeeds only when every Raft group has followed."""

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import LoopingCall
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.membership.member_changes import MemberChanges
from relay.cluster.slots.membership import sync_membership
from relay.errors import Conflict, Unavailable
from relay.node.cluster.health import REMOVED, ClusterHealth
from relay.test.support.clusters.group_cluster import GroupCluster


class MemberChangeTests(SynchronousTestCase):
    """The founders 1, 2 and 3 run two groups, and node 4 has not been added. Node 1 leads group 1, and node 2 group 2.

    Attributes:
        following: The nodes that copy the members of group 1 to group 2.
    """

    def setUp(self):
        self.cluster = GroupCluster(4, (1, 2), founders=3)
        self.following = set(self.cluster.members)
        self.own_files = {}
        self.changes = {
            node: MemberChanges(
                member.groups, self.cluster.clock, self.find_lagging_on, self.count_own_files_on, lambda node: node <= 4
            )
            for node, member in self.cluster.members.items()
        }
        for number in (1, 2):
            leader = self.cluster.elect(number)
            if leader.node != number:
                self.cluster.call(leader.group(number).transfer, number)
        self.cluster.run(0.5)  # A new leader accepts changes once it has applied its first entry.
        poller = LoopingCall(self.follow)
        poller.clock = self.cluster.clock
        poller.start(1.0)

    def follow(self):
        for member in self.cluster.running():
            if member.node in self.following:
                sync_membership(member.groups, [2])

    def find_lagging_on(self, node, numbers):
        if not self.cluster.alive(node):
            return fail(Unavailable("no link"))
        return self.changes[node].find_lagging(numbers)

    def count_own_files_on(self, node):
        if node not in self.cluster.members or not self.cluster.alive(node):
            return fail(Unavailable("no link"))
        return succeed(self.own_files.get(node, 0))

    def change(self, change, node, on=1):
        outcome = Deferred.fromCoroutine(self.changes[on].change(change, node))
        results = []
        outcome.addBoth(results.append)
        [result] = self.cluster.until(lambda: results)
        if isinstance(result, Failure):
            result.raiseException()
        return result

    def voters(self, on=1):
        return [self.cluster[on].group(number).status().voters for number in (1, 2)]

    def test_added_node_is_a_learner_of_every_group(self):
        self.assertEqual(self.change("add", 4).learners, (4,))
        self.assertEqual(self.cluster[1].group(2).status().learners, (4,))

    def test_promoted_node_votes_in_every_group(self):
        self.change("add", 4)
        self.change("promote", 4)
        self.assertEqual(self.voters(), [(1, 2, 3, 4)] * 2)

    def test_node_that_lags_in_another_group_is_not_promoted(self):
        self.change("add", 4)
        self.cluster.cut(2, 4)
        error = self.assertRaises(Conflict, self.change, "promote", 4)
        self.assertIn("still copying the Raft groups 2;", str(error))
        self.assertTrue(error.temporary)
        self.assertEqual(self.voters(), [(1, 2, 3)] * 2)

    def test_node_that_does_not_answer_is_not_promoted(self):
        self.change("add", 4)
        self.cluster.kill(4)
        self.assertIn("does not answer", str(self.assertRaises(Conflict, self.change, "promote", 4)))

    def test_removed_node_has_left_every_group(self):
        self.change("remove", 3)
        self.assertEqual(self.voters(), [(1, 2)] * 2)

    def test_node_with_stored_files_is_removed_only_once_it_has_stopped(self):
        self.own_files[3] = 2
        self.assertIn(
            "only node 3 has 2 of the stored files", str(self.assertRaises(Conflict, self.change, "remove", 3))
        )
        self.assertEqual(self.voters(), [(1, 2, 3)] * 2)
        self.cluster.kill(3)
        self.change("remove", 3)
        self.assertEqual(self.voters(), [(1, 2)] * 2)

    def test_leader_can_remove_itself(self):
        self.assertEqual(self.change("remove", 1).voters, (2, 3))
        self.assertEqual(self.voters(on=2), [(2, 3)] * 2)

    def test_removal_fails_until_every_group_has_followed(self):
        self.following.clear()
        for _ in range(2):
            error = self.assertRaises(Unavailable, self.change, "remove", 3)
            self.assertIn("has not reached the Raft groups 2 yet; stop no node", str(error))
            self.assertEqual(error.outcome, "unknown")

        self.following = {1, 2, 3}
        self.assertEqual(self.change("remove", 3).voters, (1, 2))

    def test_finished_changes_can_be_repeated(self):
        for change in ("add", "promote", "remove"):
            self.assertEqual(self.change(change, 4), self.change(change, 4))

    def test_node_that_was_never_a_member_cannot_be_removed(self):
        self.assertIn("node 27 is not a member", str(self.assertRaises(Conflict, self.change, "remove", 27)))

    def test_leader_that_lags_in_another_group_changes_nothing(self):
        self.following.clear()
        self.cluster.call(self.cluster[2].group(2).remove, 1)
        self.cluster.call(self.cluster[2].group(2).propose, b"node 1 never gets this")
        error = self.assertRaises(Unavailable, self.change, "add", 4)
        self.assertIn("the Raft groups 2 have no leader, or this node lags", str(error))
        self.assertEqual((error.outcome, self.cluster[1].group().status().learners), ("not_done", ()))

    def test_group_is_taken_from_a_leader_that_does_not_notice_its_removal(self):
        self.following.remove(2)
        self.change("remove", 2)
        self.assertEqual(self.voters(), [(1, 3)] * 2)

    def test_leader_hands_its_group_over_before_it_leaves(self):
        self.following = {2}
        self.cluster.call(self.cluster[1].group().remove, 2)
        self.cluster.until(lambda: not self.cluster[2].group(2).leading)
        self.assertEqual(self.voters(on=2), [(1, 3), (1, 2, 3)])

    def test_node_is_told_to_stop_only_when_every_group_has_let_it_go(self):
        groups = self.cluster[3].groups
        health = ClusterHealth(3, True, lambda: groups, None, tuple, self.cluster.clock.seconds, 10.0, True)
        self.following.clear()
        self.assertRaises(Unavailable, self.change, "remove", 3)
        [problem] = health.problems()
        self.assertIn("do not stop it yet", problem.message)

        self.following = {1, 2, 3}
        self.cluster.until(lambda: list(health.problems()) == [REMOVED])
