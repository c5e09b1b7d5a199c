"""Tests that a crash between the writes of a durable history and of the stored sessions loses and repeats nothing."""

import os
import sqlite3
from contextlib import closing

from twisted.trial.unittest import SynchronousTestCase

from relay.config._permit_sections import DeniedChannels
from relay.config.auth import Permit
from relay.config.store import Store
from relay.core import fan_out
from relay.errors import Full
from relay.interfaces.backup_records import SessionRecord
from relay.interfaces.records import _REDO_RECORD, Publication
from relay.internode.remote_history import HistoryServer
from relay.store.sqlite.store import SqliteStore
from relay.store.sqlite.tools.records import StoreRecords
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.mqtt import CONFIG, MqttNode, publish, subscribe
from relay.wire import kinds
from relay.wire.handshake import SubscribeOptions
from relay.wire.message import Message

PUBREC = 0x50
V5 = 5
SESSION_EXPIRY = 0x11
NO_LOCAL = 0x04
RETAIN_AS_PUBLISHED = 0x08
SHARED = "$share/g/disk/+"


class SingleProcessTests(SynchronousTestCase):
    """``ann`` subscribes to ``disk/+`` and is offline. ``bob`` publishes. Both have persistent sessions."""

    def setUp(self):
        self.path = self.mktemp()
        self.start()
        self.addCleanup(lambda: self.store.stop())
        self.subscribe_and_leave("ann")
        self.bob = self.connect("bob")
        self.bob.receive()

    def start(self, at=0):
        self.core = Core(CONFIG)
        self.store = SqliteStore(self.path, Store(), lambda: int(self.core.hub.unix_time() * 1000), os.urandom)
        self.store.open()
        self.core.durable = self.durable_history()
        self.node = MqttNode(self.store.sessions, at, self.core)

    def durable_history(self):
        return self.store.history

    def crash(self, at=0):
        """Restart the node without its pending writes."""
        self.store.stop()
        self.start(at)

    def commit(self):
        """Run one transaction."""
        self.node.turn()
        ops = self.store.next_batch()
        self.store.run_writes(ops)
        self.store.complete_writes(ops)
        self.node.turn()

    def settle(self):
        for _ in range(3):
            self.node.turn()
            self.store.run_once()

    def connect(self, name):
        client = self.node.client(name, clean=False)
        self.settle()
        return client

    def connect_with_mqtt_5(self, name):
        client = self.node.client(name, V5, clean=False, properties={SESSION_EXPIRY: 3600})
        self.settle()
        return client

    def subscribe_and_leave(self, name, topic_filter="disk/+"):
        client = self.connect(name)
        client.send_raw(subscribe(1, topic_filter, options=2))
        self.settle()
        client.lose()
        self.settle()

    def store_in_history_only(self):
        self.bob.send_raw(publish("disk/t", b"1", 2, 1), publish("disk/t", b"2", 2, 2))
        self.commit()

    def received_by(self, name):
        _, *packets = self.connect(name).receive()
        return [packet.payload for packet in packets]

    def record_count(self):
        with closing(sqlite3.connect(self.path)) as connection:
            return connection.execute("SELECT count(*) FROM sessions WHERE dialect = ?", (_REDO_RECORD,)).fetchone()[0]

    def test_qos_0_subscriber_waits_until_the_record_is_deleted(self):
        eve = self.connect("eve")
        eve.send_raw(subscribe(1, "disk/+", options=0))
        self.settle()
        eve.receive()
        self.store_in_history_only()
        self.assertEqual(eve.receive(), [])
        self.settle()
        self.assertEqual([packet.payload for packet in eve.receive()], [b"1", b"2"])

    def test_resent_messages_arrive_once_and_in_the_order_of_the_history(self):
        self.store_in_history_only()
        self.crash()
        bob = self.connect("bob")
        bob.send_raw(publish("disk/t", b"2", 2, 2, again=True), publish("disk/t", b"1", 2, 1, again=True))
        self.settle()
        self.assertEqual(bob.receive()[1:], [(PUBREC, 2, 0), (PUBREC, 1, 0)])
        self.assertEqual(self.received_by("ann"), [b"1", b"2"])

    def test_later_writes_do_not_delete_the_record_again(self):
        self.store_in_history_only()
        self.settle()
        changes = []
        self.patch(self.store.sessions, "change", lambda batch, done: changes.extend(batch))
        self.bob.lose()
        self.node.turn()
        self.assertEqual([change.ended for change in changes], [False])

    def test_crash_after_both_writes_repeats_nothing(self):
        self.store_in_history_only()
        self.commit()
        self.crash()
        self.assertEqual(self.received_by("ann"), [b"1", b"2"])

    def test_further_crashes_before_and_after_the_replay_is_stored(self):
        self.store_in_history_only()
        self.crash()
        self.crash()
        self.commit()
        self.crash()
        self.assertEqual(self.received_by("ann"), [b"1", b"2"])

    def test_duplicate_is_not_recorded(self):
        self.store_in_history_only()
        self.crash()
        self.connect("bob").send_raw(publish("disk/t", b"2", 2, 2, again=True), publish("disk/t", b"3", 2, 3))
        self.commit()
        self.crash()
        self.assertEqual(self.received_by("ann"), [b"1", b"2", b"3"])

    def test_delivery_in_several_slices_is_stored_at_once(self):
        self.patch(fan_out, "DELIVERIES_PER_SLICE", 1)
        self.store_in_history_only()
        first_write = self.store.pending_writes.popleft()
        self.store.run_writes([first_write])
        self.crash()
        self.assertEqual(self.received_by("ann"), [b"1", b"2"])

    def test_rewrite_after_a_failed_write_deletes_the_record(self):
        self.store_in_history_only()
        failed = self.store.next_batch()
        for op in failed:
            op.fail(Full("the store is slow"))
        self.store.complete_writes(failed)
        self.core.pass_time(2)
        self.settle()
        self.assertEqual(self.record_count(), 0)

    def test_replay_respects_denied_channels(self):
        self.core.permit = Permit(subscribe=("**",), deny=DeniedChannels(subscribe=("disk.t",)))
        self.subscribe_and_leave("eve")
        self.bob.send_raw(publish("disk/open", b"0", 2, 9))
        self.store_in_history_only()
        self.crash()
        self.assertEqual(self.received_by("eve"), [b"0"])

    def test_expired_message_is_not_replayed(self):
        publisher = self.core.connect("carl")
        publisher.send(kinds.PUBLISH, "disk.t", b"short", ttl_ms=1000)
        publisher.send(kinds.PUBLISH, "disk.t", b"long", ttl_ms=60_000)
        self.commit()
        self.crash(at=5)
        self.assertEqual(self.received_by("ann"), [b"long"])

    def test_replay_keeps_the_retain_flag_for_a_subscription_that_asks_for_it(self):
        eve = self.connect_with_mqtt_5("eve")
        eve.send_raw(subscribe(1, "disk/+", options=2 | RETAIN_AS_PUBLISHED, level=V5))
        self.settle()
        self.bob.send_raw(publish("disk/t", b"1", 2, 1, retain=True), publish("disk/t", b"2", 2, 2))
        self.commit()
        self.crash()
        eve = self.connect_with_mqtt_5("eve")
        _, *packets = eve.receive()
        self.assertEqual([(packet.payload, packet.retain) for packet in packets], [(b"1", True), (b"2", False)])

    def test_replay_does_not_return_a_message_to_a_publisher_with_no_local(self):
        eve = self.connect_with_mqtt_5("eve")
        eve.send_raw(subscribe(1, "disk/+", options=2 | NO_LOCAL, level=V5))
        self.settle()
        eve.send_raw(publish("disk/t", b"own", 2, 1, level=V5))
        self.store_in_history_only()
        self.crash()
        eve = self.connect_with_mqtt_5("eve")
        _, *packets = eve.receive()
        self.assertEqual([packet.payload for packet in packets], [b"1", b"2"])

    def test_replay_does_not_delay_a_no_echo_event_for_its_publisher(self):
        self.connect("eve").send_raw(subscribe(1, "disk/t", options=2))
        self.settle()
        session = list(self.core.hub.sessions.values())[-1]
        self.core.router.channels.join(session, "disk.t", SubscribeOptions(max_rate=1.0, latest=True))
        self.settle()
        self.core.router.route(session, Message(kinds.PUBLISH, "disk.t", b"echoed"))
        self.core.router.route(session, Message(kinds.PUBLISH, "disk.t", b"own", flags=kinds.NO_ECHO))
        self.commit()
        self.crash()
        eve = self.connect("eve")
        self.core.pass_time(3)
        self.settle()
        _, *packets = eve.receive()
        self.assertEqual([packet.payload for packet in packets], [b"echoed"])

    def leave_stored_group(self):
        for name in ("carl", "dora"):
            self.subscribe_and_leave(name, SHARED)

    def received_by_group(self):
        return sorted(self.received_by("carl") + self.received_by("dora"))

    def join_without_a_stored_session(self):
        member = self.core.connect("eve")
        member.send(kinds.SUBSCRIBE, "$group.g.disk.*")
        return member

    def test_stored_group_gets_each_message_once_after_a_crash(self):
        self.leave_stored_group()
        self.store_in_history_only()
        self.crash()
        self.connect("bob").send_raw(publish("disk/t", b"2", 2, 2, again=True))
        self.settle()
        self.assertEqual(self.received_by_group(), [b"1", b"2"])

    def test_crash_after_both_writes_repeats_nothing_in_a_group(self):
        self.leave_stored_group()
        self.store_in_history_only()
        self.commit()
        self.crash()
        self.assertEqual(self.received_by_group(), [b"1", b"2"])

    def test_stored_group_counts_as_reached(self):
        self.leave_stored_group()
        publisher = self.core.connect("fred")
        seq = publisher.send(kinds.PUBLISH, "disk.t", b"1")
        self.settle()
        self.assertEqual(publisher.reply_to(seq).get(kinds.REACHED), 2)

    def test_message_that_an_unstored_member_has_received_is_not_replayed(self):
        self.leave_stored_group()
        eve = self.join_without_a_stored_session()
        self.store_in_history_only()
        self.crash()
        self.assertEqual((len(eve.receive(kinds.EVENT)), self.received_by_group()), (2, []))

    def test_unstored_member_that_joins_during_the_write_gets_nothing_that_is_replayed(self):
        self.leave_stored_group()
        self.bob.send_raw(publish("disk/t", b"1", 2, 1))
        self.node.turn()
        eve = self.join_without_a_stored_session()
        self.commit()
        self.crash()
        self.assertEqual((eve.receive(kinds.EVENT), self.received_by_group()), ([], [b"1"]))

    def test_group_leaves_a_forwarded_publication_to_its_first_node(self):
        self.leave_stored_group()
        self.core.router.channels.publish_in_realm("default", Message(kinds.PUBLISH, "disk.t", b"1"), arrived=True)
        self.commit()
        self.crash()
        self.assertEqual((self.received_by("ann"), self.received_by_group()), ([b"1"], []))

    def test_record_is_not_exported_as_a_session(self):
        self.store_in_history_only()
        with closing(StoreRecords(self.path)) as records:
            sessions = [record for record in records.last_values_and_sessions() if isinstance(record, SessionRecord)]
        self.assertEqual((self.record_count(), len(sessions)), (1, 2))

    def test_qos_0_needs_no_record(self):
        self.bob.send_raw(publish("disk/t", b"1"))
        self.commit()
        self.assertEqual(self.record_count(), 0)

    def test_channel_without_stored_subscribers_needs_no_record(self):
        self.bob.send_raw(publish("disk/other/t", b"1", 2, 1))
        self.commit()
        self.assertEqual(self.record_count(), 0)


class FirstWorkerTests(SingleProcessTests):
    """The history is shared with other workers, so each publication takes its own turn in the fan-out queue."""

    def durable_history(self):
        def send_batch(batch, done):
            for append in batch:
                publication = Publication(append.offset, append.at_ms, append.expires_ms, append.frame)
                self.core.histories.queue_shared(append.realm, append.channel, append.epoch, publication)
                self.core.histories.queue_for_stored_groups(append)
            done()

        return HistoryServer(self.store.history, send_batch, lambda process, version, callback: callback())
