"""Tests what an isolated, new or removed cluster node reports about itself, and how it answers history reads."""

from __future__ import annotations

import msgspec
from twisted.internet.task import LoopingCall
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.raft.types import MSG_APP, Entry, Message
from relay.errors import Unavailable
from relay.interfaces.records import HistoryQuery
from relay.internode.remote_history import HistoryServer, PageRow, decode_page
from relay.keys.kv.commands import Txn
from relay.node.cluster.health import REFERENCE_GROUP, ClusterHealth
from relay.test.support.clusters.slot_cluster import SlotCluster

UNREADY_AFTER_S = 5.0


class ClusterHealthTests(SynchronousTestCase):
    """Three voters, and node 4, which has not been added."""

    def setUp(self):
        self.cluster = SlotCluster(self.mktemp(), 4, founders=3)
        self.addCleanup(self.cluster.close)
        self.health = {node: self.monitor(node) for node in self.cluster.nodes}
        self.cluster.publish(1, "c", b"1")
        self.cluster.until(lambda: not any(map(self.problem_kinds, (1, 2, 3))))

    def monitor(self, node, has_startup_grace=True, absent=()):
        groups = self.cluster.groups
        clock = groups.clock_of(groups[node])
        health = ClusterHealth(
            node,
            node in groups.founders,
            lambda: groups[node].groups,
            self.cluster.nodes[node].slots,
            lambda: absent,
            clock.seconds,
            UNREADY_AFTER_S,
            has_startup_grace,
        )
        poller = LoopingCall(health.poll)
        poller.clock = clock
        poller.start(0.5)
        return health

    def problem_kinds(self, node):
        problems = list(self.health[node].problems())
        self.assertTrue(all(problem.unready for problem in problems))
        return [problem.kind for problem in problems]

    def set_links(self, change):
        for other in (1, 2, 4):
            change(3, other)

    def test_isolated_node_is_unready_until_it_has_caught_up(self):
        groups = self.cluster.groups
        self.set_links(groups.cut)
        groups.run(UNREADY_AFTER_S - 1)
        self.assertEqual(self.problem_kinds(3), [])
        groups.run(5.0)
        self.assertEqual([self.problem_kinds(node) for node in (1, 2, 3)], [[], [], ["majority"]])

        self.cluster.publish(1, "c", b"2")
        self.set_links(groups.restore_link)
        self.cluster.until(lambda: not self.problem_kinds(3))
        self.assertEqual(self.cluster.nodes[3].told["c"], [(1, b"1"), (2, b"2")])

    def test_node_asks_its_leaders_again_after_a_short_partition(self):
        slots = self.cluster.nodes[3].slots
        self.set_links(self.cluster.groups.cut)
        self.cluster.until(lambda: not any(slot.is_current for slot in slots))
        self.assertEqual(self.problem_kinds(3), [])

        self.set_links(self.cluster.groups.restore_link)
        self.cluster.until(lambda: all(slot.is_current for slot in slots))

    def restart_without_leader(self, **options):
        """Restart node 3 so that no message reaches it."""
        self.cluster.kill(3)
        self.set_links(self.cluster.groups.cut)
        self.cluster.start(3)
        self.health[3] = self.monitor(3, **options)
        self.cluster.groups.run(1.0)

    def test_restarted_node_is_unready_until_the_running_voters_reach_it(self):
        self.restart_without_leader()
        self.assertEqual(self.problem_kinds(3), ["catching-up"])
        self.set_links(self.cluster.groups.restore_link)
        self.cluster.until(lambda: not self.problem_kinds(3))

    def test_node_without_a_leader_does_not_claim_to_be_fetching_data(self):
        self.restart_without_leader()
        self.assertIn("has not heard from a leader", next(self.health[3].problems()).message)

    def test_first_node_to_start_is_ready(self):
        self.restart_without_leader(absent=(1, 2))
        self.assertEqual(self.problem_kinds(3), [])

    def test_first_node_to_start_is_unready_without_the_grace(self):
        self.restart_without_leader(absent=(1, 2), has_startup_grace=False)
        self.assertEqual(self.problem_kinds(3), ["catching-up"])

    def test_election_leaves_the_other_nodes_ready(self):
        leader = self.cluster.slot(1, "c").group.leader
        self.cluster.kill(leader)
        for _ in range(100):
            self.cluster.groups.run(0.1)
            self.assertEqual([self.problem_kinds(node) for node in (1, 2, 3) if node != leader], [[], []])

    def test_new_node_is_unready_and_rejects_reads_until_it_has_the_data(self):
        cluster = self.cluster
        self.assertIn("relay raft member add 4", next(self.health[4].problems()).message)

        cluster.groups.call(cluster.groups.elect().group().add_learner, 4)
        cluster.until(lambda: cluster.nodes[4].views)
        for view in cluster.nodes[4].views:
            view.held = True
        cluster.until(lambda: cluster.ready(4))
        cluster.groups.run(2 * UNREADY_AFTER_S)
        self.assertEqual(self.problem_kinds(4), ["catching-up"])

        pages = []
        for limit in (0, 10):
            cluster.nodes[4].history.read(HistoryQuery("r", "c", limit=limit), pages.append)
        for view in cluster.nodes[4].views:
            view.held = False
            view.later(0.0, view._work)
        cluster.until(lambda: len(pages) == 2 and not self.problem_kinds(4))
        self.assertEqual([(page.last, page.stale) for page in pages], [(1, False)] * 2)

    def test_node_without_its_first_entries_returns_no_empty_history(self):
        cluster = self.cluster
        cluster.groups.call(cluster.groups.elect().group().add_learner, 4)
        cluster.until(lambda: cluster.nodes[4].slots.group_numbers)
        for other in (1, 2, 3):
            cluster.groups.cut(4, other)
        for limit in (0, 10):
            self.assertIsInstance(cluster.read(4, "c", limit=limit).error, Unavailable)

    def test_forked_key_value_log_is_reported(self):
        """A follower has committed entries that the others have forgotten, as if one had been restored from a copy."""
        cluster = self.cluster
        groups = self.cluster.groups
        leader = cluster.nodes[1].keys.group.leader
        victim = leader % 3 + 1
        replica = groups[victim].groups.replicas[REFERENCE_GROUP]
        log = replica.raw.raft.log
        term = replica.raw.raft.term
        index = log.last_index

        groups.cut(victim, leader)
        entries = tuple(Entry(term=term, index=index + at) for at in range(1, 6))
        replica.receive(Message(MSG_APP, victim, leader, term, term, index, entries, index + len(entries)))
        groups.run(0.02)

        groups.restore_link(victim, leader)
        cluster.nodes[leader].keys.propose_unnumbered(Txn(()), lambda result, error: None)
        cluster.until(lambda: self.problem_kinds(victim))
        self.assertEqual(
            {node: self.problem_kinds(node) for node in (1, 2, 3) if self.problem_kinds(node)}, {victim: ["divergence"]}
        )

    def test_removed_node_reports_its_removal(self):
        leader = self.cluster.groups.elect()
        removed = next(node for node in (1, 2, 3) if node != leader.node)
        self.cluster.groups.call(leader.group().remove, removed)
        self.cluster.until(lambda: self.problem_kinds(removed) == ["removed"])
        self.assertEqual(self.problem_kinds(leader.node), [])

    def test_unconfirmed_pages_are_stale_and_never_empty(self):
        cluster = self.cluster
        self.assertFalse(cluster.read(3, "c").stale)
        self.set_links(cluster.groups.cut)
        cluster.groups.run(3.0)
        cluster.publish(1, "new", b"1")
        for limit in (0, 10):
            page = cluster.read(3, "c", limit=limit)
            self.assertEqual((page.last, page.stale), (1, True))
            self.assertIsInstance(cluster.read(3, "new", limit=limit).error, Unavailable)

    def test_stale_mark_reaches_other_workers_and_other_pages_keep_their_wire_form(self):
        self.set_links(self.cluster.groups.cut)
        self.cluster.groups.run(3.0)
        rows = []
        for node in (1, 3):
            server = HistoryServer(self.cluster.nodes[node].history, None, lambda who, version, then: then())
            server.handle_read(1, (0, HistoryQuery("r", "c", limit=10)), lambda row, error: rows.append(row))
            self.cluster.groups.run(1.0)
        pages = [decode_page(msgspec.msgpack.decode(msgspec.msgpack.encode(row), type=PageRow), None) for row in rows]
        self.assertEqual(([page.stale for page in pages], len(rows[0])), ([False, True], 7))
