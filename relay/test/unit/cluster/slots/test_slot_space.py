"""Tests for a cluster whose disks fill up. Each node's files are real, and its disk is as large as the test says."""

import os
from itertools import pairwise
from pathlib import Path

from msgspec.structs import replace
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.slots import batching
from relay.config.store import Store
from relay.errors import Full
from relay.interfaces.records import QueuePut, Retention, job_reference
from relay.store.sqlite import free_space
from relay.store.sqlite.replica.store import SqliteReplica
from relay.test.support.clusters.slot_cluster import NOW_MS, SlotCluster

FRAME = bytes(30_000)
DISK_BYTES = 16 << 20
INCREMENTAL = 2


class SpaceTests(SynchronousTestCase):
    def setUp(self):
        self.disk_bytes = {}
        self.patch(free_space, "disk_space", self.disk_space)
        self.cluster = SlotCluster(self.mktemp(), snapshot_log_bytes=200_000)
        self.addCleanup(self.cluster.close)
        self.cluster.retention = Retention()

    def disk_space(self, directory):
        total = self.disk_bytes.get(directory, DISK_BYTES)
        return total - sum(path.stat().st_size for path in Path(directory).glob("*.db")), total

    def store(self, node):
        return self.cluster.slot(node, "flood").store

    def resize_disk(self, node, size):
        self.disk_bytes[str(Path(self.store(node).path).parent)] = size

    def tick(self):
        for node in self.cluster.nodes.values():
            for replica in node.views:
                replica.tick()
        self.cluster.groups.run(0.05)
        for node in self.cluster.nodes.values():
            for replica in node.views:
                replica.writer.checkpoint()

    def publish(self, channel, count=1, node=1):
        return self.cluster.publish(node, channel, *[FRAME] * count)[-1].error

    def enqueue(self, queue, count=1):
        results = []
        self.cluster.nodes[1].queues.put([QueuePut("r", queue, FRAME, NOW_MS) for _ in range(count)], results.extend)
        return self.cluster.until(lambda: results)[-1].error

    def flood(self, write):
        while (error := write("flood", 8)) is None:
            self.tick()
        self.assertIsInstance(error, Full)

    def enqueue_in_order(self, *frames, **second):
        """Store jobs that follow each other, and return their numbers. ``second`` has further fields for that job."""
        batch = [QueuePut("r", "jobs", frame, NOW_MS, key=f"k{index}") for index, frame in enumerate(frames)]
        for previous, put in pairwise(batch):
            put.follows = job_reference(previous.queue, previous.key)
        batch[1] = replace(batch[1], **second)
        results = []
        self.cluster.nodes[1].queues.put(batch, results.extend)
        return [put.number for put in self.cluster.until(lambda: results)]

    def test_job_does_not_overtake_a_refused_one(self):
        self.assertEqual(self.enqueue_in_order(b"1", b"2", b"3", b"4", queue_bytes_max=1), [1, 0, 0, 0])

    def test_job_does_not_follow_one_in_another_command_which_could_fail_alone(self):
        self.patch(batching, "COMMAND_ITEMS_MAX", 2)
        self.assertEqual(self.enqueue_in_order(b"1", b"2", b"3", b"4"), [1, 2, 0, 0])

    def test_flooded_channel_leaves_room_in_every_group(self):
        self.flood(self.publish)
        self.assertEqual([self.publish(f"chat.{number}") for number in range(8)], [None] * 8)

    def test_flooded_queue_leaves_room_in_every_group(self):
        self.flood(self.enqueue)
        self.assertEqual([self.enqueue(f"jobs.{number}") for number in range(8)], [None] * 8)

    def test_purge_gives_its_space_to_the_other_groups(self):
        self.flood(self.publish)
        purged = []
        self.cluster.nodes[1].history.purge("r", "flood", purged.append)
        self.assertEqual(self.cluster.until(lambda: purged), [None])
        for _ in range(3):
            self.tick()
        self.assertLess(max(self.store(node).size_bytes for node in self.cluster.nodes), DISK_BYTES // 6)

    def test_replica_applies_what_its_own_node_would_refuse(self):
        self.resize_disk(2, 1 << 16)
        self.tick()
        self.cluster.groups.run(2)  # The others learn of it.
        self.assertIsInstance(self.publish("flood", node=2), Full)
        self.assertIsNone(self.publish("flood", 3))
        self.assertEqual(self.cluster.read(2, "flood").last, 3)

    def test_node_with_a_large_disk_stops_before_the_majority_is_full(self):
        self.resize_disk(1, 100 * DISK_BYTES)
        while (error := self.publish("flood", 8)) is None:
            self.tick()
            self.cluster.groups.run(0.25)
            self.assertLess(self.store(2).size_bytes, DISK_BYTES * 3 // 4)
        self.assertIn("the disks of other nodes", str(error))
        self.assertIsNone(self.publish("chat"))

    def test_new_replica_can_shrink(self):
        replica = SqliteReplica(os.path.join(self.mktemp(), "2.db"), Store(), lambda: NOW_MS)
        replica.open()
        self.addCleanup(replica.stop)
        self.assertEqual(replica.writer.connection.execute("PRAGMA auto_vacuum").fetchone(), (INCREMENTAL,))

    def test_copy_waits_for_room_and_is_reported(self):
        self.cluster.kill(3)
        for _ in range(28):
            self.assertIsNone(self.publish("flood", 8))
            self.tick()
        self.cluster.start(3)

        self.cluster.until(lambda: any(self.store(node).withholds_copy for node in (1, 2)))
        self.assertEqual(sum(self.cluster.groups[node].groups.batcher.counters.snapshots_sent for node in (1, 2)), 0)

        for node in self.cluster.nodes:
            self.resize_disk(node, 4 * DISK_BYTES)
        self.tick()
        self.cluster.until(lambda: self.store(3).size_bytes > 28 * 8 * len(FRAME))
        self.assertFalse(any(self.store(node).withholds_copy for node in (1, 2)))
