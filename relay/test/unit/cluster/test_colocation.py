"""Keeping the leaders of all Raft groups on one node."""

from collections import Counter

from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.links import frames
from relay.errors import RemoteProtocolError
from relay.test.support.clusters.group_cluster import STEP_S, GroupCluster, others
from relay.test.support.clusters.slot_cluster import SlotCluster

BALANCE_TICKS = 8
SETTLE_S = 2.0
"""The time for five checks."""


class ColocationCase(SynchronousTestCase):
    def enable(self, *members):
        for member in members or self.cluster.running():
            member.set_colocation(True)
        self.cluster.run(SETTLE_S)

    def count_leaders(self):
        numbers = self.cluster.running()[0].groups.groups
        return Counter(self.cluster.elect(number).node for number in numbers)

    def terms(self):
        return {number: group.term for number, group in self.cluster.elect().groups.groups.items()}

    def assert_no_elections(self):
        terms = self.terms()
        self.cluster.run(SETTLE_S)
        self.assertEqual(self.terms(), terms)


class ColocationTests(ColocationCase):
    def setUp(self):
        # In a quiet group, a cut link would itself cause an election.
        self.cluster = GroupCluster(numbers=range(1, 7), balance_ticks=BALANCE_TICKS, quiet_ticks=10_000)
        self.cluster.run(SETTLE_S)
        self.anchor = self.cluster.elect()
        self.second, self.third = others(self.cluster, self.anchor)

    def test_leader_of_the_first_group_gets_all_groups(self):
        self.enable()
        self.assertEqual(self.count_leaders(), {self.anchor.node: 6})
        self.assert_no_elections()

    def test_groups_follow_a_transfer_of_the_first(self):
        self.enable()
        self.cluster.call(self.anchor.group().transfer, self.second.node)
        self.cluster.run(SETTLE_S)
        self.assertEqual(self.count_leaders(), {self.second.node: 6})

    def test_groups_gather_again_after_a_failover(self):
        self.enable()
        self.cluster.kill(self.anchor.node)
        self.cluster.run(SETTLE_S)
        self.assertEqual(len(self.count_leaders()), 1)

    def test_voter_that_returns_just_before_a_check_causes_no_election(self):
        self.enable()
        self.cluster.kill(self.second.node)
        self.cluster.run(SETTLE_S)
        self.cluster.until(lambda: (self.anchor.groups.batcher.ticks + 1) % BALANCE_TICKS == 0)
        self.cluster.restart(self.second.node)
        self.assert_no_elections()

    def test_one_balancing_voter_keeps_the_groups_in_place(self):
        terms = self.terms()
        self.enable(self.anchor, self.second)
        self.assertEqual(self.terms(), terms)

    def test_groups_spread_out_when_one_voter_changes_back(self):
        self.enable()
        self.third.set_colocation(False)
        self.cluster.run(SETTLE_S)
        self.assertEqual(self.count_leaders(), {1: 2, 2: 2, 3: 2})

    def test_balancing_voter_that_only_the_target_reaches_causes_no_elections(self):
        self.cluster.cut(self.second.node, self.third.node)
        terms = self.terms()
        self.enable(self.anchor, self.second)
        self.assertEqual(self.terms(), terms)

    def test_stopping_node_gets_no_groups(self):
        self.anchor.groups.colocation.is_leaving = True
        self.enable()
        self.assertEqual(self.count_leaders(), {1: 2, 2: 2, 3: 2})

    def test_writes_do_not_wait_for_a_lagging_target(self):
        number = next(number for number in self.cluster.numbers if self.second.group(number).leading)
        self.anchor.log.on_work = lambda: None  # Its disk hangs.
        self.cluster.call(self.second.group(number).propose, b"first")
        self.enable()
        for _ in range(BALANCE_TICKS):
            outcome = self.cluster.propose(self.second, b"more", number)
            self.cluster.run(50 * STEP_S)
            self.assertEqual(outcome[1:], [None])

    def test_malformed_announcement_is_refused(self):
        frame = bytes([frames.COLOCATION, 7])
        self.assertRaises(RemoteProtocolError, self.anchor.groups.received, self.second.node, frame)


class StoreFaultTests(ColocationCase):
    def setUp(self):
        slots = SlotCluster(self.mktemp(), balance_ticks=BALANCE_TICKS)
        self.addCleanup(slots.close)
        self.cluster = slots.groups
        self.enable()
        self.anchor = self.cluster.elect()
        self.store = slots.nodes[self.anchor.node].views[0]

    def test_groups_do_not_return_to_a_full_disk(self):
        self.store.held = True
        self.store.writer.disk_full_error = "the disk is full"
        self.cluster.run(SETTLE_S)
        self.assertEqual(self.count_leaders()[self.anchor.node], 1)
        self.assert_no_elections()

    def test_node_with_a_damaged_store_accepts_no_groups(self):
        follower = others(self.cluster, self.anchor)[0]
        self.cluster.delay_s = lambda lane, frame: 60.0 if frame[0] == frames.REBUILD else STEP_S
        self.store.mark_damaged("has a flipped bit")
        self.cluster.run(SETTLE_S)
        self.assertIsNone(follower.groups.colocation.find_target())
