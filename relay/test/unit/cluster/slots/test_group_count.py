"""Tests of ``cluster.data_groups``, which counts only when a cluster is founded."""

import attrs
from twisted.logger import LogLevel, capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.clusters.slot_cluster import SLOT_OPTIONS, SlotCluster


class GroupCountTests(SynchronousTestCase):
    def found(self, group_count):
        cluster = SlotCluster(self.mktemp(), slot_options=attrs.evolve(SLOT_OPTIONS, group_count=group_count))
        self.addCleanup(cluster.close)
        return cluster

    def restart(self, cluster, group_count):
        """Restart all nodes with another setting, and return their warnings about it."""
        cluster.slot_options = attrs.evolve(SLOT_OPTIONS, group_count=group_count)
        with capturedLogs() as events:
            for node in list(cluster.nodes):
                cluster.kill(node)
                cluster.restart(node)
        warnings = [formatEvent(event) for event in events if event["log_level"] == LogLevel.warn]
        return [warning for warning in warnings if "data_groups" in warning]

    def assert_group_count(self, cluster, expected):
        self.assertEqual([len(node.slots.by_number) for node in cluster.nodes.values()], [expected] * 3)

    def test_default_is_three_groups(self):
        self.assert_group_count(self.found(0), 3)

    def test_cluster_can_have_one_group(self):
        self.assert_group_count(self.found(1), 1)

    def test_cluster_can_have_more_groups_than_founders(self):
        self.assert_group_count(self.found(5), 5)

    def test_existing_cluster_keeps_its_groups_and_data(self):
        cluster = self.found(0)
        channels = [f"c{number}" for number in range(8)]
        for channel in channels:
            cluster.publish(1, channel, b"kept")
        self.restart(cluster, 1)
        self.assert_group_count(cluster, 3)
        self.assertEqual([cluster.read(2, channel).publications[0].frame for channel in channels], [b"kept"] * 8)

    def test_each_node_warns_of_another_number(self):
        warnings = self.restart(self.found(0), 1)
        self.assertEqual(len(warnings), 3)
        self.assertIn("cluster.data_groups is 1, but this cluster was founded with 3", warnings[0])

    def test_same_number_gets_no_warning(self):
        self.assertEqual(self.restart(self.found(1), 1), [])

    def test_node_without_the_setting_accepts_any_number(self):
        cluster = self.found(1)
        self.assertEqual(self.restart(cluster, 0), [])
        self.assert_group_count(cluster, 1)
