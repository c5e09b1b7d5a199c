"""Tests that a cluster's durable histories have the same order and content on every node, even if the leader fails."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable

from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.multiraft.replica import Replica
from relay.cluster.slots import manager
from relay.config.store import Store
from relay.errors import Conflict, Full, LimitExceeded, Unavailable
from relay.interfaces.records import HistoryQuery, HistoryResult, Retention
from relay.test.support.clusters.slot_cluster import COMMAND_BYTES_MAX, NOW_MS, SLOT_OPTIONS, SlotCluster
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.message import Message


def frames_of(page: HistoryResult) -> list[tuple[int, bytes]]:
    return [(publication.offset, publication.frame) for publication in page.publications]


class SlotTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = SlotCluster(self.mktemp())
        self.addCleanup(self.cluster.close)

    def test_all_nodes_share_one_history(self):
        cluster = self.cluster
        batches = [cluster.begin(node, "c", b"%d a" % node, b"%d b" % node) for node in (1, 2, 3)]
        cluster.until(lambda: all(publication.context for batch in batches for publication in batch))

        appends = [publication for batch in batches for publication in batch]
        self.assertEqual([publication.error for publication in appends], [None] * 6)
        self.assertEqual(sorted(publication.offset for publication in appends), [1, 2, 3, 4, 5, 6])
        self.assertEqual(len({publication.epoch for publication in appends}), 1)

        expected = sorted((publication.offset, publication.frame) for publication in appends)
        for node in (1, 2, 3):
            page = cluster.read(node, "c")
            self.assertEqual(frames_of(page), expected)
            self.assertEqual(page.epoch, appends[0].epoch)
            self.assertEqual(cluster.nodes[node].told["c"], expected)

    def test_finished_catch_up_is_released(self):
        """The callback is freed without the garbage collector. Every session migration creates one."""
        self.addCleanup(gc.enable)
        gc.disable()
        errors: list[object] = []

        def done(error: object) -> None:
            errors.append(error)

        self.cluster.publish(1, "c", b"1")
        self.cluster.slot(1, "c").catch_up(done)
        kept = weakref.ref(done)
        del done
        self.cluster.until(lambda: bool(errors) and kept() is None)
        self.assertEqual(errors, [None])

    def test_there_is_one_group_per_voter(self):
        slots = self.cluster.nodes[1].slots
        self.assertEqual([slot.number for slot in slots], [2, 3, 4])
        self.assertEqual({slots.group_for("r", f"c{number}").number for number in range(50)}, {2, 3, 4})

    def test_slow_disk_leaves_backlog_in_log(self):
        self.cluster.close()
        cluster = self.cluster = SlotCluster(self.mktemp(), store=Store(waiting_bytes_max=400_000))
        leader = cluster.leader("c")
        slow = next(node for node in cluster.nodes if node != leader)
        views = cluster.nodes[slow].views
        for view in views:
            view.held = True

        frames = [b"%d" % number + bytes(10_000) for number in range(200)]
        for frame in frames:
            cluster.publish(leader, "c", frame)
        cluster.groups.run(1.0)
        waiting = max(view.waiting_bytes for view in views)
        self.assertGreater(waiting, 100_000)
        self.assertLess(waiting, 400_000)

        for view in views:
            view.held = False
            view.later(0.0, view._work)
        page = cluster.until(lambda: len(cluster.nodes[slow].told["c"]) == 200 and cluster.read(slow, "c"))
        self.assertEqual([frame for _, frame in frames_of(page)], frames)

    def test_pending_writes_survive_leader_death(self):
        cluster = self.cluster
        leader = cluster.leader("c")
        a, b = (node for node in (1, 2, 3) if node != leader)
        cluster.publish(a, "c", b"first")

        in_flight = []
        for number in range(40):
            in_flight += cluster.begin(a, "c", b"a %d" % number)
            in_flight += cluster.begin(b, "c", b"b %d" % number)
            if number == 20:
                cluster.kill(leader)
            cluster.groups.run(0.002)
        cluster.until(lambda: all(append.context for append in in_flight))

        self.assertEqual({append.error for append in in_flight}, {None})
        self.assertEqual({len(append.context) for append in in_flight}, {1})
        page = frames_of(cluster.read(a, "c"))
        self.assertEqual(page, frames_of(cluster.read(b, "c")))
        self.assertEqual([offset for offset, _ in page], list(range(1, 82)))
        for publisher in (b"a", b"b"):
            mine = [frame for _, frame in page if frame.startswith(publisher + b" ")]
            self.assertEqual(mine, [b"%b %d" % (publisher, number) for number in range(40)])
        for node in (a, b):
            self.assertEqual(cluster.nodes[node].told["c"], page)

    def test_write_waits_for_a_slow_election_among_a_majority(self):
        cluster = self.cluster
        leader = cluster.leader("c")
        survivor = next(node for node in cluster.nodes if node != leader)
        ignoring_votes = self.patch(Replica, "receive", lambda replica, message: None)
        cluster.kill(leader)
        cluster.groups.run(2.0)

        (append,) = cluster.begin(survivor, "c", b"1")
        ignoring_votes.restore()
        cluster.until(lambda: append.context)

        self.assertIsNone(append.error)

    def test_write_does_not_wait_for_an_election_without_a_majority(self):
        cluster = self.cluster
        cluster.groups.cut(1, 2)
        cluster.groups.cut(1, 3)
        cluster.groups.run(2.0)

        self.assertRaises(Unavailable, cluster.slot(1, "c").check_writable, "r", 1)

    def record_compactions(self, share_of_limit):
        """Make node 1 see a log of the given size, and return a list of its attempts to free space."""
        attempts = []
        self.patch(self.cluster.nodes[1].slots, "_log_bytes", lambda: share_of_limit * SLOT_OPTIONS.log_bytes_max)
        self.patch(manager, "free_log_space", lambda *arguments: attempts.append(arguments))
        return attempts

    def test_log_is_kept_until_an_absent_node_has_returned(self):
        self.cluster.kill(3)
        attempts = self.record_compactions(share_of_limit=1.5)

        self.cluster.groups.run(11)
        self.cluster.restart(3)
        self.cluster.groups.run(11)
        self.assertEqual(attempts, [])

        self.cluster.groups.run(31)
        self.assertNotEqual(attempts, [])

    def test_log_that_is_kept_for_an_absent_node_is_bounded(self):
        self.cluster.kill(3)
        attempts = self.record_compactions(share_of_limit=2)

        self.cluster.groups.run(11)

        self.assertNotEqual(attempts, [])

    def test_returning_node_catches_up_without_duplicates(self):
        cluster = self.cluster
        absent = next(node for node in (1, 2, 3) if node != cluster.leader("c"))
        present = next(node for node in (1, 2, 3) if node != absent)
        cluster.publish(present, "c", b"1", b"2")
        cluster.until(lambda: len(cluster.nodes[absent].told["c"]) == 2)

        cluster.kill(absent)
        cluster.publish(present, "c", b"3")
        cluster.restart(absent)
        self.assertEqual(frames_of(cluster.read(absent, "c")), [(1, b"1"), (2, b"2"), (3, b"3")])
        self.assertEqual(cluster.nodes[absent].told["c"], [(3, b"3")])

    def test_lagging_node_catches_up_before_replying(self):
        cluster = self.cluster
        leader = cluster.leader("c")
        behind, other = (node for node in (1, 2, 3) if node != leader)
        cluster.publish(other, "c", b"1")
        cluster.groups.cut(behind, leader)
        cluster.groups.cut(behind, other)
        last = cluster.publish(leader, "c", b"2", b"3")[-1]
        found: list[HistoryResult] = []
        slot = cluster.slot(behind, "c")
        self.assertLess(slot.group.applied, cluster.slot(leader, "c").group.applied)

        cluster.groups.restore_link(behind, leader)
        cluster.groups.restore_link(behind, other)
        page = cluster.read(behind, "c", after=last.offset)
        self.assertEqual((page.error, page.last, found), (None, 3, []))

    def test_isolated_node_fails_writes_immediately(self):
        cluster = self.cluster
        alone = cluster.leader("c")
        others = [node for node in (1, 2, 3) if node != alone]
        cluster.publish(alone, "c", b"1")

        for other in others:
            cluster.groups.cut(alone, other)
        cluster.groups.run(2.5)
        (refused,) = cluster.begin(alone, "c", b"no")
        assert isinstance(refused.error, Unavailable)
        self.assertEqual(refused.error.outcome, "not_done")
        self.assertEqual(frames_of(cluster.read(alone, "c")), [(1, b"1")])  # what it has can be read

        cluster.publish(others[0], "c", b"2")
        for other in others:
            cluster.groups.restore_link(alone, other)
        cluster.until(lambda: cluster.ready(alone))
        self.assertEqual(cluster.publish(alone, "c", b"3")[0].offset, 3)
        self.assertEqual(frames_of(cluster.read(alone, "c")), [(1, b"1"), (2, b"2"), (3, b"3")])

    def test_idempotency_keys_apply_on_every_node(self):
        cluster = self.cluster
        (first,) = cluster.publish(1, "c", b"1", key="k", digest=5)
        (again,) = cluster.publish(2, "c", b"1", key="k", digest=5)
        (other,) = cluster.publish(3, "c", b"2", key="k", digest=6)
        self.assertEqual((again.offset, again.epoch, again.repeated), (first.offset, first.epoch, True))
        self.assertIsInstance(other.error, Conflict)
        self.assertEqual(cluster.nodes[1].told["c"], [(1, b"1")])

    def test_oversized_publication_is_rejected_alone(self):
        batch = self.cluster.publish(1, "c", b"1", bytes(COMMAND_BYTES_MAX), b"2")
        self.assertEqual([append.offset for append in batch], [1, 0, 2])
        self.assertIsInstance(batch[1].error, LimitExceeded)
        self.assertIn("cluster.proposal_bytes_max", str(batch[1].error))

    def test_purge_starts_same_epoch_on_all_nodes(self):
        cluster = self.cluster
        (first,) = cluster.publish(1, "c", b"1")
        done: list[object] = []
        cluster.nodes[2].history.purge("r", "c", done.append)
        cluster.until(lambda: done)
        (second,) = cluster.publish(3, "c", b"2")
        self.assertEqual((done, second.offset), ([None], 1))
        self.assertNotEqual(second.epoch, first.epoch)
        self.assertEqual({cluster.read(node, "c").epoch for node in (1, 2, 3)}, {second.epoch})

    def test_idle_channel_is_deleted_on_all_nodes(self):
        cluster = self.cluster
        (first,) = cluster.publish(1, "c", b"1", expires_ms=NOW_MS + 1000)
        (used,) = cluster.publish(1, "d", b"1")

        cluster.ahead_s = 4000.0
        for node in cluster.nodes.values():
            for view in node.views:
                view.tick()
        cluster.groups.run(62)
        self.assertEqual([cluster.read(node, "c").epoch for node in (1, 2, 3)], ["", "", ""])
        self.assertEqual({cluster.read(node, "d").epoch for node in (1, 2, 3)}, {used.epoch})

        (second,) = cluster.publish(2, "c", b"2")
        self.assertEqual(second.offset, 1)
        self.assertNotEqual(second.epoch, first.epoch)

    def test_last_value_keeps_an_idle_channel_until_it_is_cleared(self):
        cluster = self.cluster
        cluster.retention = Retention(messages_max=1)
        for name, body in (("kept", b"1"), ("cleared", b"")):
            frame = encode_frame(Message(kinds.EVENT, name=name, body=body))
            cluster.publish(1, name, frame, retained=True)
            cluster.publish(1, name, b"displaces it", expires_ms=NOW_MS + 1000)

        cluster.ahead_s = 4000.0
        for _ in range(2):
            for node in cluster.nodes.values():
                for view in node.views:
                    view.tick()
            cluster.groups.run(62)
        self.assertEqual([cluster.read(node, "cleared").last for node in (1, 2, 3)], [0, 0, 0])
        self.assertEqual([cluster.read(node, "kept").last for node in (1, 2, 3)], [2, 2, 2])

    def test_idle_channel_outlives_its_idempotency_keys(self):
        cluster = self.cluster
        for node in cluster.nodes.values():
            node.slots.set_idempotency_window(120)
        cluster.publish(1, "c", b"1", expires_ms=NOW_MS + 1000, key="k")

        cluster.ahead_s = 4000.0
        for node in cluster.nodes.values():
            for view in node.views:
                view.tick()
        cluster.groups.run(62)
        (second,) = cluster.publish(2, "c", b"1", key="k")
        self.assertTrue(second.repeated)

    def test_lagging_node_receives_snapshot(self):
        cluster = self.cluster
        absent = next(node for node in (1, 2, 3) if node != cluster.leader("c"))
        present = next(node for node in (1, 2, 3) if node != absent)
        cluster.publish(present, "c", b"1", key="k")

        cluster.kill(absent)
        for number in range(3):
            cluster.publish(present, "c", b"%d" % number, bytes(3000))
            for node in cluster.nodes:
                cluster.groups.call(cluster.slot(node, "c").group.take_snapshot)

        cluster.restart(absent)
        expected = frames_of(cluster.read(present, "c"))
        self.assertEqual(len(expected), 7)
        cluster.until(lambda: frames_of(cluster.read(absent, "c")) == expected)
        self.assertTrue(cluster.publish(absent, "c", b"1", key="k")[0].repeated)
        self.assertEqual(cluster.publish(absent, "c", b"more")[0].offset, 8)
        self.assertEqual(cluster.nodes[absent].told["c"], [(8, b"more")])

    def test_snapshot_is_reported_as_gap(self):
        cluster = self.cluster
        absent = next(node for node in (1, 2, 3) if node != cluster.leader("c"))
        present, other = (node for node in (1, 2, 3) if node != absent)
        gap_filters: list[Callable[[str, str], bool]] = []
        cluster.nodes[absent].slots.on_skipped.append(gap_filters.append)
        cluster.publish(present, "c", b"0")
        cluster.until(lambda: cluster.nodes[absent].told["c"])

        for node in (present, other):
            cluster.groups.cut(absent, node)
        for number in range(1, 4):
            cluster.publish(present, "c", b"%d" % number, bytes(3000))
            for node in (present, other):
                cluster.groups.call(cluster.slot(node, "c").group.take_snapshot)

        for node in (present, other):
            cluster.groups.restore_link(absent, node)
        cluster.until(lambda: gap_filters)
        slot = cluster.slot(absent, "c")
        names = [f"x{number}" for number in range(20)]
        self.assertEqual(
            [gap_filters[0]("r", name) for name in names], [cluster.slot(absent, name) is slot for name in names]
        )
        self.assertTrue(gap_filters[0]("r", "c"))

        self.assertEqual(cluster.publish(present, "c", b"more")[0].offset, 8)
        cluster.until(lambda: len(cluster.nodes[absent].told["c"]) > 1)
        self.assertEqual(cluster.nodes[absent].told["c"], [(1, b"0"), (8, b"more")])


class FullDiskTests(SynchronousTestCase):
    """One of three nodes has a full disk."""

    def setUp(self) -> None:
        self.cluster = SlotCluster(self.mktemp(), balance_ticks=40)
        self.addCleanup(self.cluster.close)

    def store_full(self, node: int, full: bool = True) -> None:
        """Simulate a full disk for the node's stores, or free it again."""
        for view in self.cluster.nodes[node].views:
            view.held = full
            view.writer.disk_full_error = "the disk is full" if full else ""
            view.later(0.0, view._work)

    def test_full_store_rejects_writes_and_recovers(self):
        cluster = self.cluster
        full = cluster.leader("c")
        cluster.publish(full, "c", b"1")
        (in_flight,) = cluster.begin(full, "c", b"2")
        pages: list[HistoryResult] = []
        cluster.nodes[full].history.read(HistoryQuery("r", "c", 2, limit=10), pages.append)

        self.store_full(full)
        cluster.groups.run(1.5)
        assert in_flight.error is not None
        self.assertEqual((in_flight.error.outcome, "disk is full" in str(in_flight.error)), ("unknown", True))
        self.assertEqual([slot.number for slot in cluster.nodes[full].slots if slot.group.leading], [])

        self.assertIsInstance(cluster.publish(full, "c", b"no")[0].error, Full)
        cluster.nodes[full].history.purge("r", "c", lambda error: self.assertIsInstance(error, Full))
        caught_up: list[object] = []
        cluster.slot(full, "c").catch_up(caught_up.append)
        self.assertIsInstance(caught_up[0], Unavailable)
        self.assertEqual(cluster.publish(cluster.leader("c"), "c", b"3")[0].offset, 3)

        self.store_full(full, False)
        cluster.groups.run(1.5)
        self.assertEqual((cluster.publish(full, "c", b"4")[0].offset, len(pages)), (4, 1))

    def test_leadership_is_not_returned_to_full_node(self):
        cluster = self.cluster
        self.store_full(3)
        for slot in (*cluster.nodes[2].slots, *cluster.nodes[3].slots):
            slot.group.transfer(1, lambda result, error: None)
        cluster.groups[2].group().transfer(1, lambda result, error: None)
        cluster.groups.run(9.0)
        terms = [slot.group.term for slot in cluster.nodes[1].slots]
        cluster.groups.run(4.5)
        self.assertEqual([slot.group.term for slot in cluster.nodes[1].slots], terms)

    def test_follower_with_full_log_refuses_immediately(self):
        cluster = self.cluster
        leader = cluster.leader("c")
        full = next(node for node in cluster.nodes if node != leader)
        member = cluster.groups[full]
        member.disk.capacity_bytes = 0
        while member.groups is not None and not member.groups.batcher.blocked:
            cluster.publish(leader, "c", bytes(30_000))
        cluster.groups.run(2.1)
        (refused,) = cluster.begin(full, "c", b"no")
        self.assertIsInstance(refused.error, Full)


class RoomTests(SynchronousTestCase):
    def test_idle_group_does_not_pin_log(self):
        cluster = SlotCluster(self.mktemp(), snapshot_log_bytes=200_000)
        self.addCleanup(cluster.close)
        idle, busy = (
            "c0",
            next(f"c{number}" for number in range(99) if cluster.slot(1, f"c{number}") is not cluster.slot(1, "c0")),
        )
        for _ in range(30):
            cluster.publish(1, idle, *[bytes(25_000)] * 2)
        cluster.retention = Retention(10)
        for _ in range(110):
            cluster.publish(1, busy, *[bytes(30_000)] * 3)
        log = cluster.groups[1].log
        before = log.counters.segments

        cluster.groups.run(25)
        for _ in range(30):
            cluster.publish(1, busy, *[bytes(30_000)] * 3)
        print(f"\nfiles of the log: {before}, then {log.counters.segments}")
        self.assertGreater(before, 9)
        self.assertLess(log.counters.segments, 7)


class MemberTests(SynchronousTestCase):
    def test_replacement_node_gets_histories_and_vote(self):
        cluster = SlotCluster(self.mktemp(), 4, founders=3)
        self.addCleanup(cluster.close)
        cluster.publish(1, "c", b"1")
        first = cluster.groups.elect()
        cluster.groups.call(first.group().add_learner, 4)
        cluster.until(lambda: cluster.ready(4))
        self.assertEqual(frames_of(cluster.read(4, "c")), [(1, b"1")])

        cluster.groups.call(first.group().promote, 4)
        removed = next(node for node in (1, 2, 3) if node != first.node)
        cluster.groups.call(first.group().remove, removed)
        voters = tuple(sorted({1, 2, 3, 4} - {removed}))
        present = first.node
        cluster.until(lambda: all(slot.group.status().voters == voters for slot in cluster.nodes[present].slots))
        self.assertEqual(cluster.publish(4, "c", b"2")[0].offset, 2)
