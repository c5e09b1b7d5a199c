"""Tests that last values (retained messages) are stored in the cluster's log and reach every node after failures."""

from __future__ import annotations

from functools import partial

from msgspec import structs
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.slots.last_values import CONFIRM_S, LoggedValues, SlotLastValues
from relay.core.last_values.data_import import LastValueImport
from relay.core.last_values.following import QUIET_MS
from relay.errors import LimitExceeded, RelayError, Unavailable
from relay.interfaces.records import LastValue, Publication
from relay.test.support.clusters.reachability import count_notices
from relay.test.support.clusters.slot_cluster import COMMAND_BYTES_MAX, NOW_MS, SlotCluster
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.last_values import (
    FakeLastValueStore,
    following_core,
    publish_retained,
    request_last_values,
)
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.message import Message


class Node:
    """The table of one node, with a core of its own.

    Attributes:
        reads: The number of reads of its replicas.
    """

    def __init__(self, cluster: SlotCluster, node: int) -> None:
        self.cluster = cluster
        self.slots = cluster.nodes[node].slots
        self.values = SlotLastValues(self.slots, COMMAND_BYTES_MAX)
        self.core = following_core(FakeLastValueStore(), clock=cluster.groups.clock)
        self.core.set_clock(cluster.now_ms() / 1000 - self.core.hub.unix_time())
        self.table = self.core.router.last_values
        self.own_store = FakeLastValueStore()
        self.importer = LastValueImport(self.core.hub, self.table, self.own_store)
        self.replicas = LoggedValues(self.core.hub, self.table, self.slots, self.importer)
        self.reads = 0
        for slot in self.slots:
            slot.store.last_values.read = partial(self._count_read, slot.store.last_values.read)

    def _count_read(self, read, done):
        self.reads += 1
        read(done)

    def begin(self) -> Node:
        """Start loading the stored values."""
        self.importer.load()
        self.replicas.start()
        self.values.start()
        return self

    def load(self) -> Node:
        """Load the stored values."""
        self.begin()
        self.cluster.until(lambda: not self.replicas.is_loading)
        return self

    def copy_again(self) -> None:
        """Make the node copy its replicas, as it does after a snapshot."""
        for slot in self.slots:
            for imported in slot.on_imported:
                imported()
        self.cluster.groups.run(0.5)

    def receive_live(self, channel: str, body: bytes) -> None:
        self.table.publish("r", Message(kinds.EVENT, channel, body), arrived=True)

    @property
    def bodies(self) -> dict[str, bytes]:
        """The body of each value."""
        return {entry.name: entry.event.body for entry in self.table.find("r", "**")}

    def keep(self, *values: LastValue) -> RelayError | None:
        """Store ``values``, and return the error or None."""
        errors: list[RelayError | None] = []
        self.values.keep(values, errors.append)
        self.cluster.until(lambda: errors)
        return errors[0]


def value(channel: str, body: bytes, expires_ms: int = 0) -> LastValue:
    frame = encode_frame(Message(kinds.EVENT, channel, body)) if body else b""
    return LastValue("r", channel, frame, NOW_MS, expires_ms)


class SlotTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = SlotCluster(self.mktemp())
        self.addCleanup(self.cluster.close)

    def test_values_are_stale_from_a_partition_until_the_node_has_caught_up(self) -> None:
        cluster = self.cluster
        connected, isolated = Node(cluster, 1).load(), Node(cluster, 3).load()
        completeness = isolated.table.completeness
        cluster.until(lambda: not completeness.is_stale)

        for other in (1, 2):
            cluster.groups.cut(3, other)
        cluster.until(lambda: not any(slot.group.leader for slot in isolated.slots))
        self.assertTrue(completeness.is_stale)
        cluster.until(lambda: all(slot.group.leader in (1, 2) for slot in connected.slots))
        self.assertIsNone(connected.keep(value("c", b"missed")))

        for other in (1, 2):
            cluster.groups.restore_link(3, other)
        cluster.until(lambda: all(slot.group.leader for slot in isolated.slots))
        self.assertTrue(completeness.is_stale)
        for slot in isolated.slots:
            slot.catch_up(lambda error: None)  # On a real node, ``ClusterHealth`` does this.
        cluster.until(lambda: not completeness.is_stale)
        self.assertEqual(isolated.bodies, {"c": b"missed"})

    def test_last_values_reach_every_node(self) -> None:
        cluster = self.cluster
        nodes = {node: Node(cluster, node).begin() for node in (1, 2, 3)}
        expected = {f"c{number}": b"%d" % number for number in range(20)}
        self.assertIsNone(nodes[1].keep(*(value(*entry) for entry in expected.items())))
        cluster.until(lambda: all(node.bodies == expected for node in nodes.values()))

        cluster.kill(3)
        self.assertIsNone(nodes[2].keep(value("c1", b"new"), value("c2", b"")))
        cluster.restart(3)
        restarted = Node(cluster, 3).begin()
        expected["c1"] = b"new"
        del expected["c2"]
        cluster.until(lambda: restarted.bodies == expected)

    def test_lagging_node_gets_values_from_snapshot(self) -> None:
        cluster = self.cluster
        absent = next(node for node in (1, 2, 3) if node != cluster.leader("c"))
        present = Node(cluster, next(node for node in (1, 2, 3) if node != absent)).begin()
        cluster.kill(absent)
        for number in range(3):
            present.keep(value("c", b"%d" % number))
            cluster.publish(present.cluster.leader("c"), "c", bytes(3000))
            for node in cluster.nodes:
                cluster.groups.call(cluster.slot(node, "c").group.take_snapshot)

        cluster.restart(absent)
        restarted = Node(cluster, absent).begin()
        cluster.until(lambda: restarted.bodies.get("c") == b"2")

    def test_expired_value_is_deleted_by_the_log(self) -> None:
        """A value is deleted when the cluster's time has passed its expiry, not when one node says so."""
        node = Node(self.cluster, 1).begin()
        node.keep(value("old", b"1", NOW_MS + 5), value("new", b"1", NOW_MS + 5))
        node.keep(value("new", b"2", NOW_MS + 9000))
        node.keep(value("old", b"", NOW_MS + 5), value("new", b"", NOW_MS + 9000))
        self.cluster.ahead_s = 1.0
        self.cluster.groups.run(3.5)
        stored = []
        for slot in node.slots:
            slot.store.last_values.read(stored.extend)
        self.cluster.groups.run(0.1)
        self.assertEqual(stored, [value("new", b"2", NOW_MS + 9000)])

    def test_oversized_value_does_not_affect_others(self) -> None:
        node = Node(self.cluster, 1)
        early = node.keep(value("early", b"1"))
        assert isinstance(early, Unavailable)
        node.begin()
        refused = node.keep(value("large", bytes(COMMAND_BYTES_MAX)), value("c", b"1"))
        self.assertIsInstance(refused, LimitExceeded)
        self.cluster.until(lambda: len(node.bodies) == 2)
        self.assertEqual(node.bodies, {"early": b"1", "c": b"1"})

    def store(self, *values):
        """Store values before any table is there to follow them."""
        writer = Node(self.cluster, 1)
        writer.values.start()
        self.assertIsNone(writer.keep(*values))
        self.cluster.groups.run(0.5)

    def cut_off_node_3(self):
        for other in (1, 2):
            self.cluster.groups.cut(3, other)

    def test_starting_node_reads_each_replica_once(self):
        self.store(value("a", b"1"))
        node = Node(self.cluster, 3).load()
        self.cluster.groups.run(CONFIRM_S + 1)
        self.assertEqual((node.bodies, node.reads), ({"a": b"1"}, len(list(node.slots))))

    def test_first_copy_needs_no_majority(self):
        self.store(value("a", b"1"))
        self.cut_off_node_3()
        self.assertEqual(Node(self.cluster, 3).load().bodies, {"a": b"1"})

    def test_replica_that_is_behind_does_not_undo_live_values(self):
        self.store(value("replaced", b"old"), value("deleted", b"old"))
        self.cut_off_node_3()
        node = Node(self.cluster, 3)
        node.receive_live("replaced", b"new")
        node.receive_live("deleted", b"")
        node.load()
        self.cluster.groups.run(QUIET_MS / 1000 + 2)
        self.assertEqual(node.bodies, {"replaced": b"new"})

    def test_live_value_that_never_reaches_the_log_is_replaced(self):
        self.store(value("a", b"old"))
        node = Node(self.cluster, 3)
        node.receive_live("a", b"lost")
        node.receive_live("b", b"lost")
        node.load()
        self.cluster.until(lambda: node.bodies == {"a": b"old"}, 2 * CONFIRM_S + 1)

    def test_live_value_is_checked_at_once_after_a_later_copy(self):
        self.store(value("a", b"stored"))
        node = Node(self.cluster, 3).load()
        node.receive_live("a", b"lost")
        self.cluster.groups.run(QUIET_MS / 1000)
        node.copy_again()
        self.assertEqual(node.bodies, {"a": b"stored"})

    def test_value_that_is_committed_in_time_is_not_read_again(self):
        node = Node(self.cluster, 3).load()
        node.receive_live("a", b"1")
        self.cluster.groups.run(CONFIRM_S + 1)
        node.keep(value("a", b"1"))
        self.cluster.groups.run(CONFIRM_S)
        self.assertEqual(node.reads, len(list(node.slots)))

    def test_unreadable_replica_does_not_hold_up_the_others(self):
        self.store(value("a", b"1"))
        node = Node(self.cluster, 3)
        broken = next(slot for slot in node.slots if slot is not node.slots.group_for("r", "a"))
        broken.store.last_values.read = lambda done: done(Unavailable("the file is damaged"))
        self.assertEqual(node.load().bodies, {"a": b"1"})

    def test_import_starts_after_the_first_copy_and_outlasts_later_ones(self):
        self.store(value("a", b"cluster"))
        node = Node(self.cluster, 3)
        node.own_store.values = {("r", name): value(name, b"own") for name in "ab"}
        node.load()
        node.copy_again()
        self.assertEqual(node.bodies, {"a": b"cluster", "b": b"own"})


class CatchUpTests(SynchronousTestCase):
    """Reconciling values from the log with values that arrived live."""

    def setUp(self) -> None:
        self.disk = FakeLastValueStore()
        self.core = following_core(self.disk)
        self.table = self.core.router.last_values
        self.ann = self.core.connect("ann")

    def stored(self, channel: str, body: bytes, since_ms: int = 0) -> LastValue:
        """Return a value as another node would have stored it."""
        frame = encode_frame(Message(kinds.EVENT, channel, body)) if body else b""
        return LastValue("default", channel, frame, int(self.core.hub.unix_time() * 1000) - since_ms)

    def visible_values(self) -> dict[str, bytes]:
        """Return the last values that a new client receives."""
        return request_last_values(self.core, self.core.connect("bob"), "*")[0]

    def test_live_value_stands_until_log_is_quiet(self) -> None:
        self.table.apply_committed([self.stored("a", b"1"), self.stored("b", b"1")])
        self.assertEqual(self.visible_values(), {"a": b"1", "b": b"1"})

        publish_retained(self.ann, "a", b"live")
        self.table.apply_committed([self.stored("a", b"older"), self.stored("b", b"")])
        self.core.clock.advance(QUIET_MS / 1000 - 1)
        self.assertEqual(self.visible_values()["a"], b"live")
        self.core.clock.pump([1.0] * 3)
        self.assertEqual(self.visible_values()["a"], b"older")

    def start_import(self):
        before = FakeLastValueStore()
        before.values = {("default", name): self.stored(name, b"before") for name in ("a", "b")}
        self.importer = LastValueImport(self.core.hub, self.table, before)
        self.importer.load()
        self.importer.start()
        self.core.clock.advance(1)
        return before

    def test_local_values_move_to_cluster(self) -> None:
        self.table.apply_committed([self.stored("a", b"1")])
        before = self.start_import()
        self.assertEqual(self.visible_values(), {"a": b"1", "b": b"before"})
        self.assertEqual([entry.channel for batch, _ in self.disk.waiting for entry in batch], ["b"])
        self.assertEqual([problem.unready for problem in self.importer.problems()], [True])

        self.disk.complete_writes()
        before.complete_writes()
        self.assertEqual(before.values, {})
        self.assertEqual(list(self.importer.problems()), [])

    def test_import_does_not_undo_the_live_deletion_of_a_stored_value(self):
        self.table.apply_committed([self.stored("a", b"1")])
        self.table.publish("default", Message(kinds.EVENT, "a", b""), arrived=True)
        self.start_import()
        self.assertEqual(self.visible_values(), {"b": b"before"})

    def test_local_values_outlast_an_unavailable_cluster(self):
        before = self.start_import()
        for _ in range(100):
            self.disk.complete_writes(Unavailable("no majority"))
            self.core.clock.advance(1)
        self.assertEqual(before.complete_writes(), 0)
        self.disk.complete_writes()
        self.assertEqual(self.disk.values, before.values)

    def test_repeated_import_does_not_replace_a_newer_value(self):
        self.start_import()
        self.disk.complete_writes(Unavailable("no majority"))
        self.core.router.last_values.publish("default", Message(kinds.EVENT, "a", b"newer"), arrived=True)
        self.core.clock.advance(1)
        self.disk.complete_writes()
        self.assertEqual(list(self.disk.values), [("default", "b")])

    def test_local_value_that_does_not_fit_is_kept_for_the_next_start(self):
        config = self.core.hub.config
        self.core.hub.config = structs.replace(config, last_values=structs.replace(config.last_values, values_max=1))
        before = self.start_import()
        self.disk.complete_writes()
        before.complete_writes()
        self.assertEqual(list(before.values), [("default", "b")])
        self.assertEqual(list(self.importer.problems()), [])

    def test_refused_local_value_is_kept_for_the_next_start(self):
        before = self.start_import()
        self.disk.complete_writes(LimitExceeded("b is too large"))
        self.importer.committed([self.stored("a", b"before")])
        self.core.clock.advance(100)
        before.complete_writes()
        self.assertEqual(list(before.values), [("default", "b")])
        self.assertEqual(list(self.importer.problems()), [])

    def test_only_publishers_node_writes(self) -> None:
        self.core.router.last_values.publish("default", Message(kinds.EVENT, "a", b"1"), arrived=True)
        publish_retained(self.ann, "b", b"1", ttl_ms=5000)
        self.core.clock.pump([0.5] * 3)
        self.assertEqual([entry.channel for batch, _ in self.disk.waiting for entry in batch], ["b"])

        self.disk.complete_writes()
        self.core.clock.advance(5)
        self.core.router.last_values.sweep()
        self.core.clock.advance(1)
        ((tombstone,),) = (batch for batch, _ in self.disk.waiting)
        self.assertEqual((tombstone.channel, tombstone.frame, tombstone.expires_ms > 0), ("b", b"", True))

    def test_oversized_value_is_rejected_alone(self) -> None:
        large = publish_retained(self.ann, "a", bytes(1000))
        small = publish_retained(self.ann, "b", b"1")
        self.core.clock.advance(0)
        self.disk.complete_writes()
        self.assertIn(b"cluster.proposal_bytes_max", self.ann.reply_to(large).body)
        self.assertEqual(self.ann.reply_to(small).kind, kinds.REPLY)
        self.assertEqual(self.visible_values(), {"b": b"1"})

    def test_expired_unwritten_value_removes_its_predecessor(self) -> None:
        publish_retained(self.ann, "a", b"1")
        self.core.clock.advance(1)
        self.disk.complete_writes()

        publish_retained(self.ann, "a", b"2", ttl_ms=100, seq=0)
        self.core.clock.advance(0.5)
        self.core.router.last_values.sweep()
        self.core.clock.advance(1)
        ((tombstone,),) = (batch for batch, _ in self.disk.waiting)
        self.assertEqual((tombstone.frame, tombstone.expires_ms), (b"", 0))

        self.disk.complete_writes()
        publish_retained(self.ann, "a", b"", ttl_ms=100)
        self.core.clock.advance(1)
        ((tombstone,),) = (batch for batch, _ in self.disk.waiting)
        self.assertEqual((tombstone.frame, tombstone.expires_ms), (b"", 0))

    def test_only_affected_subscribers_are_told_of_a_snapshot_gap(self) -> None:
        core: Core = self.core
        ann, bob = core.connect("ann"), core.connect("bob")
        ann.send(kinds.SUBSCRIBE, "disk.1")
        bob.send(kinds.SUBSCRIBE, "disk.2")
        core.pass_time(0.1)
        core.durable.complete()
        core.pass_time(0.1)

        core.router.histories.on_publications_missed(lambda realm, name: (realm, name) == ("default", "disk.1"))
        core.pass_time(0.1)
        self.assertEqual((count_notices(ann), count_notices(bob)), (1, 0))

    def test_patterns_find_values_of_shared_history(self) -> None:
        core: Core = self.core
        for offset, (retained, body) in enumerate(((True, b"1"), (False, b"2")), 1):
            frame = encode_frame(Message(kinds.EVENT, "disk.1", body))
            deliver = partial(core.router.histories.deliver_shared, "default", "disk.1", "e")
            deliver(Publication(offset, int(core.hub.unix_time() * 1000), 0, frame, retained))
        self.assertEqual(request_last_values(core, core.connect("bob"), "disk.*")[0], {"disk.1": b"1"})
