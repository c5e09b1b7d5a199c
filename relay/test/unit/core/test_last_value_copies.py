"""Tests how a table of last values tells committed values from live ones, and replaces itself with a copy."""

from functools import partial
from types import SimpleNamespace

from msgspec import structs
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.slots.last_values import LEADER_SEARCH_S, ReplicaValues
from relay.cluster.slots.memory_values import MemoryValues
from relay.core.last_values import completeness as last_value_completeness
from relay.core.last_values import copies as last_value_copies
from relay.core.last_values.completeness import CATCH_UP_WAIT_S
from relay.core.last_values.copies import PAGE_WAIT_S, RETRY_S_MAX, RETRY_S_MIN, TablePages, TablePart, read_pages
from relay.core.last_values.following import QUIET_MS, FollowingTable
from relay.core.last_values.table import LastValueTable
from relay.core.last_values.writes import WRITE_S, SharedValueWriter
from relay.errors import Unavailable
from relay.interfaces.records import LastValue, Publication
from relay.node.workers.last_values import (
    LoggedClient,
    OrderedClient,
    OrderingServer,
    ReplicaServer,
    UnloggedClient,
    keep_through_primary,
)
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.last_values import (
    FakeLastValueStore,
    config_with_rules,
    following_core,
    publish_retained,
    request_last_values,
)
from relay.util.coroutines import start_coroutine
from relay.wire import kinds
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.message import Message

QUIET_S = QUIET_MS / 1000


class TableCase(SynchronousTestCase):
    """A table whose values are committed elsewhere."""

    limits = {}

    def setUp(self):
        self.disk = FakeLastValueStore()
        self.core = following_core(self.disk, **self.limits)
        self.table = self.core.router.last_values
        self.ann = self.core.connect("ann")
        self.reads = []
        self.part = TablePart(self.core.hub, self.table, lambda realm, name: name != "other", self.read, self.adopt)

    def adopt(self, value, requested_ms):
        self.table.adopt(value, requested_ms - QUIET_MS)

    def read(self):
        self.reads.append(Deferred())
        return self.reads[-1]

    def begin_copy(self):
        self.part.invalidate()
        self.core.pass_time(0.1)

    def copy(self, *values):
        self.begin_copy()
        self.reads.pop().callback(values)

    def stored(self, channel, body, expires_in_ms=0, offset=0):
        now_ms = int(self.core.hub.unix_time() * 1000)
        frame = encode_frame(Message(kinds.EVENT, channel, body)) if body else b""
        expires_ms = now_ms + expires_in_ms if expires_in_ms else 0
        return LastValue("default", channel, frame, now_ms, expires_ms, offset, "epoch" if offset else "")

    def publish(self, channel, body):
        publish_retained(self.ann, channel, body, seq=0)

    def visible(self):
        return request_last_values(self.core, self.core.connect("bob"), "**")[0]

    def committed(self, channel):
        event = self.table.get_committed("default", channel).event
        return None if event is None else event.body


class CommitTests(TableCase):
    limits = {"values_max": 3}

    def commit_own_writes(self):
        self.core.pass_time(1.1)
        self.table.apply_committed([value for batch, _ in self.disk.waiting for value in batch])
        self.disk.complete_writes()

    def test_live_value_is_committed_only_by_the_log(self):
        self.table.apply_committed([self.stored("a", b"old")])
        self.publish("a", b"first")
        self.publish("a", b"second")
        self.assertEqual((self.visible(), self.committed("a")), ({"a": b"second"}, b"old"))

        self.commit_own_writes()
        self.assertEqual((self.committed("a"), self.table.uncommitted), (b"second", {}))

    def test_value_that_returns_from_the_log_is_not_loaded_again(self):
        self.publish("a", b"1")
        self.commit_own_writes()
        self.core.pass_time(QUIET_S + 2)
        self.assertEqual(self.table.changes, 1)

    def test_replay_sends_a_value_that_the_log_has_replaced_meanwhile(self):
        self.table.apply_committed([self.stored("a", b"old")])
        self.ann.peer.queued_bytes = lambda: 1 << 30
        self.ann.send(kinds.SUBSCRIBE, "*", {"retained": True})
        self.table.apply_committed([self.stored("a", b"new")])
        del self.ann.peer.queued_bytes
        self.core.pass_time(2)
        self.assertEqual([event.body for event in self.ann.receive(kinds.EVENT)], [b"new"])

    def test_replacement_that_has_expired_removes_the_old_value(self):
        self.table.apply_committed([self.stored("a", b"old")])
        replacement = self.stored("a", b"new", expires_in_ms=500)
        self.core.pass_time(1)
        self.table.apply_committed([replacement])
        self.assertEqual(self.visible(), {})

    def test_same_body_with_another_expiry_replaces_the_value(self):
        self.table.apply_committed([self.stored("a", b"1")])
        self.table.apply_committed([self.stored("a", b"1", expires_in_ms=500)])
        self.core.pass_time(1)
        self.assertEqual(self.visible(), {})

    def test_live_value_gets_the_expiry_of_the_log(self):
        self.publish("a", b"1")
        self.core.pass_time(1.1)
        ((value,), _), *_ = self.disk.waiting
        self.table.apply_committed([structs.replace(value, expires_ms=value.at_ms + 2000)])
        self.core.pass_time(QUIET_S + 1.1)
        self.assertEqual(self.visible(), {})

    def test_older_commit_does_not_revive_a_live_deletion(self):
        self.publish("a", b"")
        self.table.apply_committed([self.stored("a", b"older")])
        self.assertEqual((self.visible(), self.committed("a")), ({}, b"older"))

    def test_refused_value_does_not_wait_for_a_commit(self):
        self.table.apply_committed([self.stored(name, b"1") for name in "abc"])
        self.publish("d", b"1")
        self.assertEqual(self.table.uncommitted, {})

    def test_uncommitted_deletions_are_bounded(self):
        for number in range(10):
            self.publish(f"c{number}", b"")
        self.assertEqual(len(self.table.uncommitted), 3)


class CopyTests(TableCase):
    def test_copy_replaces_and_removes_values_of_its_part(self):
        self.table.apply_committed([self.stored(name, b"old") for name in ("replaced", "removed", "other")])
        self.copy(self.stored("replaced", b"new"), self.stored("added", b"new"))
        self.assertEqual(self.visible(), {"replaced": b"new", "added": b"new", "other": b"old"})

    def test_copy_replaces_and_removes_values_of_histories(self):
        self.copy(self.stored("mem.a", b"old", offset=1), self.stored("mem.b", b"old", offset=1))
        self.copy(self.stored("mem.a", b"new", offset=2))
        self.assertEqual(self.visible(), {"mem.a": b"new"})

    def test_value_from_a_former_history_does_not_hide_the_present_one(self):
        self.copy(self.stored("a", b"present"), self.stored("a", b"former", offset=1))
        self.assertEqual(self.visible(), {"a": b"present"})

    def test_copy_does_not_undo_a_later_commit(self):
        self.begin_copy()
        self.table.apply_committed([self.stored("a", b"new"), self.stored("b", b"")])
        self.reads.pop().callback([self.stored("a", b"old"), self.stored("b", b"old")])
        self.assertEqual(self.visible(), {"a": b"new"})

    def test_copy_does_not_undo_a_later_publication_of_a_history(self):
        self.begin_copy()
        new = self.stored("disk.a", b"new")
        self.core.histories.deliver_shared("default", "disk.a", "epoch", Publication(2, new.at_ms, 0, new.frame, True))
        self.reads.pop().callback([self.stored("disk.a", b"old", offset=1)])
        self.assertEqual(self.visible(), {"disk.a": b"new"})

    def test_recent_live_value_outlasts_a_copy_until_its_channel_is_quiet(self):
        self.publish("a", b"live")
        self.copy(self.stored("a", b"old"))
        self.assertEqual(self.visible(), {"a": b"live"})
        self.core.pass_time(QUIET_S + 1.1)
        self.assertEqual(self.visible(), {"a": b"old"})

    def test_copy_that_is_invalidated_on_its_way_is_discarded(self):
        self.begin_copy()
        self.part.invalidate()
        self.reads.pop().callback([self.stored("a", b"old")])
        self.core.pass_time(0.1)
        self.assertEqual((self.visible(), len(self.reads)), ({}, 1))

    def test_failed_read_keeps_the_values_and_is_repeated(self):
        self.table.apply_committed([self.stored("a", b"1")])
        self.begin_copy()
        self.reads.pop().errback(Unavailable("no leader"))
        self.assertRaises(Unavailable, self.part.check)
        self.assertEqual(self.visible(), {"a": b"1"})

        self.core.pass_time(RETRY_S_MIN + 0.2)
        self.reads.pop().callback([])
        self.part.check()


class UnconfirmedCopyTests(TableCase):
    def adopt(self, value, requested_ms):
        self.table.adopt_unconfirmed(value)

    def test_live_value_stays_ahead_of_the_copied_one(self):
        self.publish("a", b"live")
        self.copy(self.stored("a", b"old"))
        self.core.pass_time(QUIET_S + 2)
        self.assertEqual((self.visible(), self.committed("a")), ({"a": b"live"}, b"old"))

    def test_copy_supersedes_a_commit_that_waits_for_a_quiet_channel(self):
        self.publish("a", b"live")
        self.table.apply_committed([self.stored("a", b"older")])
        self.copy(self.stored("a", b"newer"))
        self.core.pass_time(QUIET_S + 2)
        self.assertEqual(self.visible(), {"a": b"newer"})


class WorkerCase(TableCase):
    """Worker 0 has the table ``primary``, and worker 1 has ``table``."""

    def create_table(self, hub):
        return FollowingTable(hub, SharedValueWriter(hub, lambda *write: keep_through_primary(self.rpc, *write)))

    def setUp(self):
        self.disk = FakeLastValueStore()
        first = Core(
            config_with_rules(),
            prefix="s1",
            last_values=lambda hub: LastValueTable(hub, SharedValueWriter(hub, self.disk.keep)),
        )
        self.core = Core(config_with_rules(), clock=first.clock, prefix="s2", last_values=self.create_table)
        self.cluster = MessageCluster(2, made=(first, self.core))
        self.primary = first.router.last_values
        self.table = self.core.router.last_values
        self.primary_rpc = self.cluster.worker_rpc(1)
        self.rpc = self.cluster.worker_rpc(2)
        self.primary_hub = first.hub
        self.bob = self.cluster.connect(2, "bob")

    def visible(self):
        return request_last_values(self.core, self.bob, "**")[0]

    def load(self):
        loading = start_coroutine(self.client.load())
        self.core.pass_time(0.2)
        self.successResultOf(loading)

    def receive_live(self, channel, body):
        self.table.publish("default", Message(kinds.EVENT, channel, body), arrived=True)


class OrderedWorkerTests(WorkerCase):
    def setUp(self):
        super().setUp()
        self.primary.load_value(self.stored("a", b"new"))
        OrderingServer(self.primary_hub, self.primary, self.primary_rpc, 2)
        self.client = OrderedClient(self.core.hub, self.table, self.rpc)

    def written(self):
        self.core.pass_time(WRITE_S + 0.2)
        self.disk.complete_writes()
        return {value.channel: decode_frame(value.frame).body for value in self.disk.values.values()}

    def test_loading_ends_only_when_the_table_has_the_copy(self):
        counts = []
        start_coroutine(self.client.load()).addCallback(lambda _: counts.append(self.table.count))
        self.core.pass_time(0.2)
        self.assertEqual(counts, [1])

    def test_nothing_is_copied_before_the_worker_loads(self):
        self.client.invalidate()
        self.core.pass_time(0.2)
        self.assertEqual(self.visible(), {})

    def test_first_copy_is_not_written_back(self):
        self.load()
        self.assertEqual((self.visible(), self.written()), ({"a": b"new"}, {}))

    def test_first_copy_replaces_an_earlier_live_value_at_once_and_in_the_store(self):
        self.table.publish("default", Message(kinds.EVENT, "a", b"outdated"))
        self.core.pass_time(0.1)
        self.load()
        self.assertEqual((self.visible(), self.written()), ({"a": b"new"}, {"a": b"new"}))

    def test_later_copy_replaces_a_committed_value_in_the_store_too(self):
        self.load()
        self.table.apply_committed([self.stored("a", b"outdated")])
        self.client.invalidate()
        self.assertEqual((self.written(), self.visible()), ({"a": b"new"}, {"a": b"new"}))


class Replicas:
    """The replicas of a node, which at first has no majority."""

    def __init__(self):
        self.on_committed = []
        self.on_copied = []
        self.has_majority = False

    async def confirm(self):
        if not self.has_majority:
            raise Unavailable("no leader is known")


class ClusterWorkerCase(WorkerCase):
    client_class = LoggedClient

    def setUp(self):
        super().setUp()
        self.primary.load_value(self.stored("a", b"old"))
        self.replicas = Replicas()
        ReplicaServer(self.primary_hub, self.primary, self.primary_rpc, self.replicas)
        self.client = self.client_class(self.core.hub, self.table, self.rpc)


class LoggedWorkerTests(ClusterWorkerCase):
    def test_first_copy_needs_no_majority(self):
        self.load()
        self.assertEqual(self.visible(), {"a": b"old"})

    def test_copy_includes_the_publications_that_worker_0_has_queued(self):
        queue = [partial(self.primary.load_value, self.stored("disk.a", b"queued", offset=1))]
        self.patch(self.primary_hub, "fan_out", SimpleNamespace(run=queue.append))
        start_coroutine(self.client.load())
        self.core.pass_time(0.2)
        for deliver in queue:
            deliver()
        self.core.pass_time(0.2)
        self.assertEqual(self.visible(), {"a": b"old", "disk.a": b"queued"})

    def test_worker_copies_again_once_the_replicas_are_loaded_and_keeps_its_live_values(self):
        self.load()
        self.receive_live("a", b"live")
        self.primary.load_value(self.stored("b", b"loaded"))
        for copied in self.replicas.on_copied:
            copied()
        self.core.pass_time(QUIET_S + 2)
        self.assertEqual(self.visible(), {"a": b"live", "b": b"loaded"})

    def test_first_copy_replaces_a_value_from_before_the_link(self):
        self.cluster.partition(2)
        self.receive_live("a", b"superseded")
        self.core.pass_time(0.1)
        self.cluster.join(2)
        self.load()
        self.assertEqual(self.visible(), {"a": b"old"})

    def test_copy_after_missed_changes_waits_for_a_majority(self):
        self.load()
        self.receive_live("a", b"live")
        self.client.invalidate()
        self.core.pass_time(QUIET_S + 2)
        self.assertEqual(self.visible(), {"a": b"live"})

        self.replicas.has_majority = True
        self.core.pass_time(3)
        self.assertEqual(self.visible(), {"a": b"old"})


class UnloggedWorkerTests(ClusterWorkerCase):
    client_class = UnloggedClient

    def create_table(self, hub):
        return LastValueTable(hub)

    def test_only_the_first_copy_has_the_values_without_a_history(self):
        self.load()
        self.assertEqual(self.visible(), {"a": b"old"})

        self.receive_live("a", b"")
        self.replicas.has_majority = True
        self.client.invalidate()
        self.core.pass_time(1)
        self.assertEqual(self.visible(), {})

    def test_first_copy_does_not_replace_a_later_value(self):
        self.core.pass_time(0.1)
        self.receive_live("a", b"new")
        self.load()
        self.assertEqual(self.visible(), {"a": b"new"})

    def test_first_copy_does_not_undo_a_deletion_on_its_way(self):
        self.cluster.transports[1].held.add(2)
        loading = start_coroutine(self.client.load())
        self.core.pass_time(0.2)
        self.receive_live("a", b"")
        self.cluster.transports[1].held.clear()
        self.cluster.transports[1].carry(2)
        self.core.pass_time(0.2)
        self.successResultOf(loading)
        self.assertEqual(self.visible(), {})


class MemoryHistoryTests(SynchronousTestCase):
    """Node 1 has just restarted, and leads the only group. Node 2 still has a value from before."""

    def setUp(self):
        self.cluster = MessageCluster(2, config_with_rules())
        self.values = {
            1: self.share_values(1, SimpleNamespace(served_store=lambda *_: SimpleNamespace(list_last_values=tuple))),
            2: self.share_values(2, leader=None),
        }
        self.take_from_history(2, "mem.old")

    def table(self, node):
        return self.cluster.cores[node].router.last_values

    def share_values(self, node, leader):
        leaders = SimpleNamespace(group=lambda realm, channel: 1, leader=lambda group: (1, 2))
        rpc = self.cluster.messages[node].requests
        return MemoryValues(self.cluster.cores[node].hub, self.table(node), leaders, rpc, node, leader, rpc.peers)

    def take_from_history(self, node, channel):
        event = Message(kinds.EVENT, channel, b"1", fields={kinds.EPOCH: "epoch", kinds.OFFSET: 1})
        self.table(node).take_from_history("default", event, at_ms=1, expires_ms=0)

    def test_leader_waits_for_the_values_of_a_slow_peer(self):
        """A leader that went on without them would make the peer delete them too."""
        self.take_from_history(1, "mem.new")
        self.cluster.transports[2].held.add(1)
        for values in self.values.values():
            values.follow_leaders([1])
        self.cluster.settle(2 * self.cluster.options.answer_s)

        self.cluster.transports[2].held.clear()
        self.cluster.transports[2].carry(1)
        self.cluster.settle(RETRY_S_MAX)
        for node in (1, 2):
            self.assertCountEqual(self.table(node).names("default"), ["mem.old", "mem.new"])


class PageTests(TableCase):
    def setUp(self):
        super().setUp()
        self.patch(last_value_copies, "PAGE_BYTES", 1)
        self.table.apply_committed([self.stored(name, b"old") for name in "abc"])
        self.pages = TablePages(self.core.hub, self.table)

    async def request(self, token):
        return self.pages.next_page(token, lambda realm, name: name != "c")

    def test_pages_have_the_committed_values(self):
        self.publish("a", b"live")
        self.publish("b", b"")
        values = self.successResultOf(read_pages(self.request))
        self.assertEqual(
            {value.channel: decode_frame(value.frame).body for value in values}, {"a": b"old", "b": b"old"}
        )

    def test_abandoned_copy_is_forgotten(self):
        _, token = self.successResultOf(self.request(""))
        self.core.pass_time(PAGE_WAIT_S + 1)
        self.failureResultOf(self.request(token), Unavailable)


class StartTests(TableCase):
    def setUp(self):
        super().setUp()
        self.table.completeness.add(self.part)
        self.table.apply_committed([self.stored("a", b"old")])
        self.begin_copy()
        self.is_behind = True
        self.table.completeness.delay_readers_while(lambda: self.is_behind)

    def bodies(self):
        return [message.body for message in self.ann.receive() if message.name == "a"]

    def test_read_waits_until_the_node_has_caught_up(self):
        self.ann.send(kinds.LAST_VALUES, "*")
        self.core.pass_time(1)
        self.reads.pop().callback([self.stored("a", b"new")])
        self.is_behind = False
        self.core.pass_time(0.2)
        self.assertEqual(self.bodies(), [b"new"])

    def test_read_waits_two_seconds_at_most(self):
        self.ann.send(kinds.LAST_VALUES, "*")
        self.core.pass_time(CATCH_UP_WAIT_S - 0.1)
        self.assertEqual(self.bodies(), [])
        self.core.pass_time(2.1 - CATCH_UP_WAIT_S)
        self.assertEqual(self.bodies(), [b"old"])

    def test_read_does_not_overtake_one_that_waits(self):
        first = self.ann.send(kinds.LAST_VALUES, "*")
        self.is_behind = False
        second = self.ann.send(kinds.LAST_VALUES, "*")
        self.core.pass_time(0.2)
        answered = [reply.seq for reply in self.ann.receive(kinds.REPLY) if reply.name == "a"]
        self.assertEqual(answered, [first, second])

    def test_read_is_answered_at_once_if_too_many_wait(self):
        self.patch(last_value_completeness, "WAITING_READERS_MAX", 1)
        self.ann.send(kinds.LAST_VALUES, "*")
        self.assertEqual(self.bodies(), [])
        self.ann.send(kinds.LAST_VALUES, "*")
        self.assertEqual(self.bodies(), [b"old"])

    def test_later_pages_do_not_wait(self):
        self.ann.send(kinds.LAST_VALUES, "*", {"after": "0"})
        self.assertEqual(self.bodies(), [b"old"])

    def test_read_does_not_wait_for_a_copy_on_a_node_that_has_caught_up(self):
        self.is_behind = False
        self.ann.send(kinds.LAST_VALUES, "*")
        self.assertEqual(self.bodies(), [b"old"])

    def test_values_are_stale_until_the_copy_has_arrived(self):
        self.is_behind = False
        self.assertTrue(self.table.completeness.is_stale)
        self.reads.pop().callback([])
        self.assertFalse(self.table.completeness.is_stale)

    def test_last_values_precede_live_events(self):
        self.ann.send(kinds.SUBSCRIBE, "*", {"retained": True})
        self.publish("b", b"live")
        self.core.pass_time(3)
        self.assertEqual([event.name for event in self.ann.receive(kinds.EVENT)], ["a", "b"])


class LaggingGroup:
    """An empty Raft group that never confirms a read."""

    def __init__(self):
        self.group = SimpleNamespace(leader=0)
        self.caught_up = self.is_current = False
        self.store = SimpleNamespace(damage="", last_values=SimpleNamespace(read=lambda done: done([])))

    def watch_last_values(self, values, restored):
        self.restored = restored

    def catch_up(self, done, flush):
        pass


class CatchingUpTests(TableCase):
    def setUp(self):
        super().setUp()
        self.slot = LaggingGroup()
        self.replica = ReplicaValues(self.core.hub, self.table, [self.slot])
        self.is_catching_up = self.table.completeness.is_catching_up

    def test_node_is_behind_until_it_has_loaded_its_stored_values(self):
        self.assertTrue(self.is_catching_up())

    def test_node_without_a_leader_is_behind_while_it_reads_its_replica(self):
        self.slot.store.last_values.read = lambda done: None
        self.replica.start()
        self.core.pass_time(2 * LEADER_SEARCH_S)
        self.assertTrue(self.is_catching_up())

    def test_node_is_behind_until_its_leader_has_confirmed(self):
        self.replica.start()
        self.slot.group.leader = 2
        self.core.pass_time(2 * LEADER_SEARCH_S)
        self.assertTrue(self.is_catching_up())
        self.slot.caught_up = True
        self.assertFalse(self.is_catching_up())

    def test_starting_node_is_behind_until_it_has_copied_a_snapshot(self):
        self.replica.start()
        self.core.pass_time(0.1)
        self.slot.restored()
        self.slot.caught_up = True
        self.assertTrue(self.is_catching_up())
        self.core.pass_time(0.1)
        self.assertFalse(self.is_catching_up())

    def test_node_that_finds_no_leader_has_nobody_to_catch_up_with(self):
        self.replica.start()
        self.assertTrue(self.is_catching_up())
        self.core.pass_time(LEADER_SEARCH_S + 0.1)
        self.assertFalse(self.is_catching_up())
