"""Tests that slots (shards) recover promptly from failover and overload, preserving order and idempotency keys."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.links.frames import BULK
from relay.cluster.slots.idempotency_expiry import CHECKPOINT_INTERVAL_S, IdempotencyExpiry
from relay.cluster.slots.queue_leadership import LedQueues
from relay.config.store import Store
from relay.errors import Full
from relay.interfaces.records import ACKED, HistoryAppend, QueuePut, QueueSettlement
from relay.test.support.clusters.group_cluster import STEP_S
from relay.test.support.clusters.slot_cluster import NOW_MS, SlotCluster


class FailoverTests(SynchronousTestCase):
    """Node ``a`` publishes to a channel that ``leader`` orders."""

    def setUp(self) -> None:
        cluster = self.cluster = SlotCluster(self.mktemp())
        self.addCleanup(cluster.close)
        self.leader = cluster.leader("c")
        self.a = next(node for node in cluster.nodes if node != self.leader)
        cluster.publish(self.a, "c", b"first")

    def stream(self, count: int) -> list[HistoryAppend]:
        """Start ``count`` publications without waiting for their results."""
        sent = []
        for _ in range(count):
            sent += self.cluster.begin(self.a, "c", b"x")
            self.cluster.groups.run(STEP_S)
        return sent

    def test_leader_hears_of_a_purge_that_another_node_has_proposed(self):
        cluster = self.cluster
        slots = cluster.nodes[self.leader].slots
        purged = []
        runner = SimpleNamespace(on_late_purge=lambda *queue: purged.append(queue))
        LedQueues(slots, runner, cluster.groups.clock).running_groups.add(slots.group_for("shop", "c").number)
        cluster.nodes[self.a].queues.purge("shop", "c", False, lambda count: None)
        cluster.until(lambda: purged)
        self.assertEqual(purged, [("shop", "c")])

    def test_steady_publisher_recovers_after_gap(self):
        """After the failover, each publication again takes only one log entry."""
        cluster = self.cluster
        group = self.cluster.slot(self.a, "c").group
        sent = self.stream(5)
        cluster.kill(self.leader)
        sent += self.stream(round(0.3 / STEP_S))

        before = group.applied
        offset = cluster.nodes[self.a].told["c"][-1][0]
        sent += self.stream(50)
        cluster.until(lambda: all(write.context for write in sent))
        self.assertEqual([write.offset for write in sent], list(range(2, len(sent) + 2)))
        self.assertLess(group.applied - before, sent[-1].offset - offset + 5)

    def test_placed_behind_the_next_leaders_log(self):
        """The leader assigns log positions and dies before replicating them. The group has no other traffic."""
        cluster = self.cluster
        carry = cluster.groups.carry
        self.patch(
            cluster.groups,
            "carry",
            lambda source, node, lane, frame: (
                (source.node, lane) == (self.leader, BULK) or carry(source, node, lane, frame)
            ),
        )

        cluster.begin(self.leader, "c", b"lost with its node")
        sent = self.stream(6)
        cluster.groups.run(0.02)
        cluster.kill(self.leader)
        cluster.until(lambda: all(write.context for write in sent), 1.0)
        self.assertEqual([write.offset for write in sent], [2, 3, 4, 5, 6, 7])

    def test_publications_are_reported_in_channel_order(self):
        """A publication waits for an earlier one of its channel whose batch also involves a slow Raft group.

        This matters because shared subscriptions receive publications in the order in which they are reported.
        """
        cluster = self.cluster
        history = self.cluster.nodes[1].history
        names = list({cluster.slot(1, name).number: name for name in "abcdefghijk"}.values())
        slow: Any = cluster.slot(1, names[1]).store
        slow.held = True
        reported: list[HistoryAppend] = []
        for number, channels in enumerate((names[:2], names[:1], names[2:])):
            history.append(
                [HistoryAppend("r", name, b"%d" % number, NOW_MS, cluster.retention) for name in channels],
                reported.extend,
            )

        cluster.groups.run(0.2)
        slow.held = False
        slow.run_once()
        self.assertEqual([write.frame for write in reported], [b"2", b"0", b"0", b"1"])


class RealmLimitTests(SynchronousTestCase):
    """Capacity is checked before a command is proposed, so commands in flight can exceed a store's limit."""

    def assert_recovers_when_drained(self, store: Store) -> None:
        """Assert that a full store rejects puts, accepts replacements and acks, and then accepts puts again."""
        cluster = SlotCluster(self.mktemp(), store=store)
        self.addCleanup(cluster.close)
        queues = cluster.nodes[1].queues

        def stored(method: Any, batch: list[Any]) -> set[type]:
            done: list[object] = []
            method(batch, done.append)
            cluster.until(lambda: done)
            cluster.groups.run(0.01)
            return {type(write.error) for write in batch if write.error is not None}

        def put(count: int) -> set[type]:
            return stored(queues.put, [QueuePut("r", "q", bytes(30_000), NOW_MS) for _ in range(count)])

        count = 0
        while not put(7):
            count += 7
        self.assertEqual(put(1), {Full})
        for freed_bytes, refusals in ((1, {Full}), (31_000, set())):
            replacement = QueuePut("r", "q", bytes(30_000), NOW_MS, freed_bytes=freed_bytes)
            self.assertEqual(stored(queues.put, [replacement]), refusals)

        self.assertEqual(
            stored(queues.settle, [QueueSettlement("r", "q", index + 1, ACKED) for index in range(count)]), set()
        )
        for view in cluster.nodes[1].views:
            view.tick()
        cluster.groups.run(0.01)
        self.assertEqual(put(1), set())

    def test_group_recovers_from_realm_byte_limit(self):
        self.assert_recovers_when_drained(Store(realm_bytes_max=100_000))

    def test_group_recovers_from_file_byte_limit(self):
        self.assert_recovers_when_drained(Store(file_bytes_max=1 << 20))


class KeyTests(SynchronousTestCase):
    """A group gets one entry with one key each second; keys last for a day, and 600 may be kept."""

    def setUp(self) -> None:
        group: Any = SimpleNamespace(leading=True, applied=0)
        self.group = group
        self.view: Any = SimpleNamespace(key_count=0)
        self.ages = IdempotencyExpiry(group, self.view, 86_400.0, 600)
        self.expired_index = 0

    def kept(self, seconds: int, keys_per_second: int = 1) -> list[int]:
        """Run for ``seconds``, and return how many seconds' worth of keys remain after each second."""
        retained_s = []
        for _ in range(seconds):
            self.group.applied += 1
            self.view.key_count = (self.group.applied - self.expired_index) * keys_per_second
            forget = self.ages.poll(float(self.group.applied))
            self.expired_index = self.expired_index if forget is None else forget.index
            retained_s.append(self.group.applied - self.expired_index)
        return retained_s

    def test_oldest_keys_are_evicted_first(self):
        kept = self.kept(2000)[600:]
        self.assertEqual((min(kept) > 550, max(kept)), (True, 600))

    def test_new_leader_knows_key_ages(self):
        self.group.leading = False
        self.kept(590)
        self.group.leading = True
        self.assertGreater(min(self.kept(100)), 550)

    def test_retryable_keys_survive_flood(self):
        kept = self.kept(200, keys_per_second=1000)[60:]
        self.assertTrue(CHECKPOINT_INTERVAL_S <= min(kept) <= max(kept) <= 2 * CHECKPOINT_INTERVAL_S, kept)
