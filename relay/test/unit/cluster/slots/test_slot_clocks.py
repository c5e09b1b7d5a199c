"""Tests that data expires by the majority's time, so that one node's wrong clock never deletes any."""

from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.clock import ClusterClock
from relay.errors import Unavailable
from relay.interfaces.records import HistoryAppend, LastValue, QueuePut, Retention
from relay.interfaces.slot_commands import SetLastValues, ValueRow
from relay.test.sim.clock import QuickClock
from relay.test.support.clusters.slot_cluster import NOW_MS, SlotCluster

DAY_S = 86_400
TOMORROW_MS = NOW_MS + DAY_S * 1000


class ClockTests(SynchronousTestCase):
    def setUp(self):
        self.wall_s = 1_000_000.0
        self.steady_s = 0.0
        self.clock = ClusterClock(1, lambda: self.wall_s, lambda: self.steady_s)
        self.clock.update_agreed_time((1, 2, 3))

    def receive_reading(self, node, now_s):
        self.clock.reading_received(node, int(now_s * 1000))
        self.clock.update_agreed_time((1, 2, 3))

    def problems(self):
        return [(problem.message, problem.unready) for problem in self.clock.problems()]

    def test_a_majority_supports_the_agreed_time(self):
        self.assertIsNone(self.clock.agreed_ms())
        self.receive_reading(2, self.wall_s + DAY_S)
        self.assertIsNone(self.clock.agreed_ms())
        self.assertEqual([unready for _, unready in self.problems()], [True])
        self.receive_reading(3, self.wall_s - 2)
        self.assertEqual((self.clock.agreed_ms(), self.clock.now(), self.problems()), (999_998_000, 1_000_000, []))

    def test_new_voters_count_before_the_next_periodic_comparison(self):
        self.receive_reading(4, self.wall_s)
        self.assertFalse(self.clock.try_to_agree())
        self.clock.set_voter_source(lambda: (1, 4, 5))
        self.assertTrue(self.clock.try_to_agree())

    def test_an_outvoted_node_uses_the_time_of_the_others(self):
        for node in (2, 3):
            self.clock.handshake_received(node, ["level 1", "clock 500000000"])
        self.assertEqual(self.clock.now(), 500_000)
        self.assertIn("500000 s ahead of", self.problems()[0][0])

    def test_a_jump_is_ignored_at_once_and_without_a_third_node(self):
        self.receive_reading(2, self.wall_s)
        self.wall_s = self.wall_s - DAY_S
        self.steady_s = 1.0
        self.assertEqual(self.clock.now(), 1_000_001)
        self.receive_reading(2, 1_000_001)
        self.assertEqual(self.clock.now(), 1_000_001)
        self.assertIn("behind", self.problems()[0][0])

    def test_delayed_readings_and_non_voters_do_not_count(self):
        for now_s in (self.wall_s, self.wall_s - 20):
            for node in (2, 3):
                self.receive_reading(node, now_s)
        for node in (4, 5, 6):
            self.receive_reading(node, self.wall_s + DAY_S)
        self.assertEqual((self.clock.agreed_ms(), self.problems()), (1_000_000_000, []))


class ExpiryTests(SynchronousTestCase):
    def setUp(self):
        cluster = self.cluster = SlotCluster(self.mktemp(), clock=QuickClock())
        self.addCleanup(cluster.close)
        cluster.retention = Retention(age_ms_max=DAY_S * 1000)
        cluster.publish(1, "c", b"aged", b"too")
        cluster.publish(1, "c", b"retained", retained=True, expires_ms=TOMORROW_MS)
        cluster.nodes[1].queues.put([QueuePut("r", "c", b"job", NOW_MS, expires_ms=TOMORROW_MS)], list)
        cluster.slot(1, "c").proposer.send(SetLastValues([ValueRow("r", "v", b"x", NOW_MS, TOMORROW_MS)]), slice)
        cluster.groups.run(0.1)

    def trim(self):
        """Let the nodes delete what they consider expired, and return the row counts of each."""
        views = [self.cluster.slot(node, "c").store for node in self.cluster.nodes]
        for _ in range(4):
            self.cluster.groups.run(1.1)
            for view in views:
                view.tick()
        self.cluster.groups.run(0.1)

        queries = [f"SELECT count(*) FROM {table}" for table in ("publications", "retained", "messages", "last_values")]
        return {tuple(view.writer.connection.execute(query).fetchone()[0] for query in queries) for view in views}

    def test_a_leader_that_is_days_ahead_deletes_nothing(self):
        cluster = self.cluster
        cluster.skew_s[3] = 2 * DAY_S
        cluster.kill(3)
        cluster.restart(3)
        cluster.groups.call(cluster.slot(3, "c").group.transfer, 3)
        cluster.slot(3, "c").store.last_values.keep([LastValue("r", "v", b"", 0, TOMORROW_MS)], id)
        self.assertEqual(self.trim(), {(3, 1, 1, 1)})
        self.assertIsNotNone(cluster.read(3, "c").retained)
        self.assertEqual([problem.kind for problem in cluster.nodes[3].time.problems()], ["clock"])

    def test_data_expires_everywhere_although_a_node_is_days_behind(self):
        self.cluster.skew_s[self.cluster.leader("c")] = -2 * DAY_S
        self.cluster.ahead_s = DAY_S + 60
        self.assertEqual(self.trim(), {(0, 0, 0, 0)})

        applied = self.cluster.slot(1, "c").group.applied
        self.trim()
        self.assertEqual(self.cluster.slot(1, "c").group.applied, applied, "an idle group must stay idle")

    def test_a_timestamp_from_a_wrong_clock_is_rejected(self):
        self.cluster.skew_s[3] = -2 * DAY_S
        batch = [HistoryAppend("r", "c", b"x", at_ms, Retention()) for at_ms in (NOW_MS - 2000 * DAY_S, NOW_MS)]
        self.cluster.nodes[3].history.append(batch, list)
        self.cluster.groups.run(0.1)
        self.assertIsInstance(batch[0].error, Unavailable)
        self.assertEqual((batch[1].error, batch[1].offset), (None, 4))

    def test_a_node_that_cannot_learn_the_time_stores_nothing(self):
        cluster = self.cluster
        cluster.skew_s[3] = 2 * DAY_S
        for node in (2, 3):
            cluster.kill(node)
        cluster.restart(3)
        self.assertIn("does not know the cluster's time", str(cluster.publish(3, "c", b"x")[0].error))
        self.assertEqual(self.trim(), {(3, 1, 1, 1)})
