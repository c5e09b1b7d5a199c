"""Tests how a table of last values tells committed values from live ones, and replaces itself with a copy."""

from types import SimpleNamespace

from msgspec import structs
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.slots.replica_values import LEADER_SEARCH_S, ReplicaValues
from relay.core.last_values import completeness as last_value_completeness
from relay.core.last_values import copies as last_value_copies
from relay.core.last_values.completeness import CATCH_UP_WAIT_S
from relay.core.last_values.copies import PAGE_WAIT_S, RETRY_S_MIN, TablePages, TablePart, read_pages
from relay.core.last_values.replicated import QUIET_MS, ReplicatedLastValues, WorkerLastValues
from relay.errors import Unavailable
from relay.interfaces.records import LastValue, Publication
from relay.test.support.fixtures.last_values import (
    FakeLastValueStore,
    core_with_last_values,
    publish_retained,
    request_last_values,
)
from relay.wire import kinds
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.message import Message

QUIET_S = QUIET_MS / 1000


class TableCase(SynchronousTestCase):
    """A table whose values are committed elsewhere."""

    values_class = ReplicatedLastValues
    limits = {}

    def setUp(self):
        self.disk = FakeLastValueStore()
        self.core = core_with_last_values(**self.limits)
        self.table = self.core.router.last_values
        self.table.load(self.disk, 1000)
        self.table.uncommitted = {}
        self.values = self.values_class(self.core.hub, self.table)
        self.ann = self.core.connect("ann")
        self.reads = []
        self.part = TablePart(self.core.hub, self.values, lambda realm, name: name != "other", self.read)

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
        self.values.apply_committed([value for batch, _ in self.disk.waiting for value in batch])
        self.disk.complete_writes()

    def test_live_value_is_committed_only_by_the_log(self):
        self.values.apply_committed([self.stored("a", b"old")])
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
        self.values.apply_committed([self.stored("a", b"old")])
        self.ann.peer.queued_bytes = lambda: 1 << 30
        self.ann.send(kinds.SUBSCRIBE, "*", {"retained": True})
        self.values.apply_committed([self.stored("a", b"new")])
        del self.ann.peer.queued_bytes
        self.core.pass_time(2)
        self.assertEqual([event.body for event in self.ann.receive(kinds.EVENT)], [b"new"])

    def test_replacement_that_has_expired_removes_the_old_value(self):
        self.values.apply_committed([self.stored("a", b"old")])
        replacement = self.stored("a", b"new", expires_in_ms=500)
        self.core.pass_time(1)
        self.values.apply_committed([replacement])
        self.assertEqual(self.visible(), {})

    def test_same_body_with_another_expiry_replaces_the_value(self):
        self.values.apply_committed([self.stored("a", b"1")])
        self.values.apply_committed([self.stored("a", b"1", expires_in_ms=500)])
        self.core.pass_time(1)
        self.assertEqual(self.visible(), {})

    def test_live_value_gets_the_expiry_of_the_log(self):
        self.publish("a", b"1")
        self.core.pass_time(1.1)
        ((value,), _), *_ = self.disk.waiting
        self.values.apply_committed([structs.replace(value, expires_ms=value.at_ms + 2000)])
        self.core.pass_time(QUIET_S + 1.1)
        self.assertEqual(self.visible(), {})

    def test_older_commit_does_not_revive_a_live_deletion(self):
        self.publish("a", b"")
        self.values.apply_committed([self.stored("a", b"older")])
        self.assertEqual((self.visible(), self.committed("a")), ({}, b"older"))

    def test_refused_value_does_not_wait_for_a_commit(self):
        self.values.apply_committed([self.stored(name, b"1") for name in "abc"])
        self.publish("d", b"1")
        self.assertEqual(self.table.uncommitted, {})

    def test_uncommitted_deletions_are_bounded(self):
        for number in range(10):
            self.publish(f"c{number}", b"")
        self.assertEqual(len(self.table.uncommitted), 3)


class CopyTests(TableCase):
    def test_copy_replaces_and_removes_values_of_its_part(self):
        self.values.apply_committed([self.stored(name, b"old") for name in ("replaced", "removed", "other")])
        self.copy(self.stored("replaced", b"new"), self.stored("added", b"new"))
        self.assertEqual(self.visible(), {"replaced": b"new", "added": b"new", "other": b"old"})

    def test_copy_replaces_and_removes_values_of_histories(self):
        self.copy(self.stored("mem.a", b"old", offset=1), self.stored("mem.b", b"old", offset=1))
        self.copy(self.stored("mem.a", b"new", offset=2))
        self.assertEqual(self.visible(), {"mem.a": b"new"})

    def test_copy_keeps_a_value_that_is_still_being_imported(self):
        before = FakeLastValueStore()
        before.values = {("default", "a"): self.stored("a", b"before")}
        importer = self.values.prepare_import(before)
        importer.load()
        importer.start()
        self.core.pass_time(QUIET_S + 1)
        self.copy()
        self.assertEqual(self.visible(), {"a": b"before"})

    def test_copy_does_not_undo_a_later_commit(self):
        self.begin_copy()
        self.values.apply_committed([self.stored("a", b"new"), self.stored("b", b"")])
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
        self.values.apply_committed([self.stored("a", b"1")])
        self.begin_copy()
        self.reads.pop().errback(Unavailable("no leader"))
        self.assertRaises(Unavailable, self.part.check)
        self.assertEqual(self.visible(), {"a": b"1"})

        self.core.pass_time(RETRY_S_MIN + 0.2)
        self.reads.pop().callback([])
        self.part.check()


class WorkerCopyTests(TableCase):
    values_class = WorkerLastValues

    def test_copy_replaces_an_earlier_live_value_at_once_and_in_the_store(self):
        self.publish("a", b"outdated")
        self.copy(self.stored("a", b"new"))
        self.assertEqual(self.visible(), {"a": b"new"})

        self.core.pass_time(1.1)
        self.disk.complete_writes()
        self.assertEqual(decode_frame(self.disk.values["default", "a"].frame).body, b"new")


class PageTests(TableCase):
    def setUp(self):
        super().setUp()
        self.patch(last_value_copies, "PAGE_BYTES", 1)
        self.values.apply_committed([self.stored(name, b"old") for name in "abc"])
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
        self.values.apply_committed([self.stored("a", b"old")])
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

    def test_last_values_precede_live_events(self):
        self.ann.send(kinds.SUBSCRIBE, "*", {"retained": True})
        self.publish("b", b"live")
        self.core.pass_time(3)
        self.assertEqual([event.name for event in self.ann.receive(kinds.EVENT)], ["a", "b"])


class LaggingGroup:
    """A Raft group that never confirms a read."""

    def __init__(self):
        self.group = SimpleNamespace(leader=0)
        self.caught_up = False

    def catch_up(self, done, flush):
        pass


class Groups(list):
    def __init__(self, *groups):
        super().__init__(groups)
        self.on_skipped = []


class CatchingUpTests(TableCase):
    def setUp(self):
        super().setUp()
        self.slot = LaggingGroup()
        self.replica = ReplicaValues(self.core.hub, self.values, Groups(self.slot))
        self.is_catching_up = self.table.completeness.is_catching_up

    def test_node_is_behind_until_it_has_loaded_its_stored_values(self):
        self.assertTrue(self.is_catching_up())

    def test_node_is_behind_until_its_leader_has_confirmed(self):
        self.replica.start()
        self.slot.group.leader = 2
        self.core.pass_time(2 * LEADER_SEARCH_S)
        self.assertTrue(self.is_catching_up())
        self.slot.caught_up = True
        self.assertFalse(self.is_catching_up())

    def test_node_that_finds_no_leader_has_nobody_to_catch_up_with(self):
        self.replica.start()
        self.assertTrue(self.is_catching_up())
        self.core.pass_time(LEADER_SEARCH_S + 0.1)
        self.assertFalse(self.is_catching_up())
