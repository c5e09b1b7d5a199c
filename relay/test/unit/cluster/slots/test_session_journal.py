"""Tests for MQTT's QoS 1 and 2 between nodes, on topics without a history."""

from msgspec import structs
from twisted.logger import capturedLogs, formatEvent

from relay.config.sessions import StoredSessions
from relay.core.hub import error_message
from relay.core.journal import filters, reader
from relay.core.journal.entries import JOURNAL_REALM, journal_channel
from relay.dialects.mqtt.codec import SESSION_EXPIRY
from relay.dialects.mqtt.inbound import InboundPublishes
from relay.dialects.mqtt.packets import V5
from relay.errors import RemoteProtocolError, Unavailable
from relay.interfaces.records import HistoryQuery
from relay.test.support.clusters.stored_session_case import PUBREC, Qos2Case
from relay.test.support.fixtures.mqtt import MqttNode, Published, publish, subscribe, unsubscribe
from relay.wire import kinds
from relay.wire.message import Message

JOURNAL = (JOURNAL_REALM, journal_channel("default"))


class JournalCase(Qos2Case):
    def setUp(self):
        super().setUp()
        for node in self.all.cores:
            self.all.share_journal(node)

    def configure(self, **settings):
        for core in self.all.cores.values():
            section = structs.replace(core.hub.config.stored_sessions, **settings)
            core.hub.reconfigure(structs.replace(core.hub.config, stored_sessions=section))

    def read_journal(self):
        pages = []
        self.all.slots.nodes[2].history.read(HistoryQuery(*JOURNAL, limit=1), pages.append)
        return self.all.until(lambda: pages)[0]

    def trim_journal(self):
        for node in self.all.cores:
            self.all.slots.nodes[node].slots.group_for(*JOURNAL).store.tick()
        self.all.run(0.1)
        self.assertGreater(self.read_journal().first, 1)

    def is_session_present(self, node):
        _, is_present, return_code = self.connected(node, "ann", clean=False).welcome
        self.assertEqual(return_code, 0)
        return bool(is_present)


class DeliveryTests(JournalCase):
    def test_takeover_keeps_all_topics_of_a_wildcard_in_order(self):
        self.listen("plain/#")
        self.send(b"1")
        self.receive(self.exchange(self.ann))

        self.all.kill(1)
        self.send(b"2", topic="plain/b")
        self.send(b"3")
        self.reconnect()
        self.send(b"4")
        self.receive(self.exchange(self.ann))
        self.assertEqual(self.delivered, [b"1", b"2", b"3", b"4"])

    def test_denied_topic_is_not_replayed(self):
        self.deny("plain.secret")
        self.listen("plain/#")
        self.all.kill(1)
        self.send(b"secret", topic="plain/secret")
        self.send(b"open")
        self.reconnect()
        self.assertEqual(self.delivered, [b"open"])

    def test_denied_topic_is_not_delivered_to_a_connected_client(self):
        self.deny("plain.secret")
        self.listen("plain/#")
        self.send(b"secret", topic="plain/secret")
        self.send(b"open")
        self.receive(self.exchange(self.ann))
        self.assertEqual(self.delivered, [b"open"])

    def test_continuous_traffic_during_a_partition(self):
        self.listen("plain/a")
        payloads = [b"%d" % number for number in range(30)]
        for number, payload in enumerate(payloads):
            self.send(payload)
            if number == 3:
                self.all.partition(1)
            self.all.run(0.06)
            self.receive(self.ann.receive())
        self.reconnect()
        self.assertEqual(self.delivered, payloads)

    def test_continuous_traffic_during_a_migration(self):
        self.listen("plain/a")
        self.ann.lose()
        self.ann = MqttNode(core=self.all.cores[3]).client("ann", clean=False)
        payloads = [b"%d" % number for number in range(30)]
        for packet_id, payload in enumerate(payloads, 1):
            self.bob.send_raw(publish("plain/a", payload, 2, packet_id))
            self.all.run(0.001)
        _, *packets = self.all.until(self.ann.receive)
        self.receive(packets + self.exchange(self.ann))
        self.assertEqual(self.delivered, payloads)

    def test_entry_without_a_notification_is_found(self):
        self.listen("plain/a")
        self.all.slots.nodes[1].on_delivered.clear()
        self.send(b"1")
        self.receive(self.all.until(self.ann.receive))
        self.assertEqual(self.delivered, [b"1"])

    def test_resent_qos2_message_reaches_each_subscriber_once(self):
        """The publisher's node dies before it has stored the packet ID."""
        self.listen("plain/a")
        self.exchange(self.bob, subscribe(1, "plain/a"))
        publisher = self.connected(3, "carl", clean=False)
        self.patch(self.all.cores[3].sessions.persistence, "submit", lambda: None)
        publisher.send_raw(publish("plain/a", b"x", 2, 7))
        self.assertEqual(len(self.all.until(self.bob.receive)), 1)

        self.all.kill(3)
        publisher = self.connected(1, "carl", clean=False)
        publisher.send_raw(publish("plain/a", b"x", 2, 7, again=True))
        self.assertEqual(self.all.until(publisher.receive), [(PUBREC, 7, 0)])
        self.receive(self.exchange(self.ann))
        self.assertEqual(self.delivered, [b"x"])
        self.assertEqual(self.bob.receive(), [])

    def test_message_is_stored_once_if_its_publisher_misses_a_failure(self):
        """The first attempt is stored, but the node reports an unknown outcome, which the client never reads."""
        self.listen("plain/a")
        publisher = self.connected(3, "carl", clean=False, level=V5, properties={SESSION_EXPIRY: 3600})
        handle_reply = InboundPublishes.handle_reply
        error = Unavailable("no answer", outcome="unknown")
        patch = self.patch(
            InboundPublishes, "handle_reply", lambda self, reply: handle_reply(self, error_message(error, reply.seq))
        )
        self.exchange(publisher, publish("plain/a", b"x", 2, 7, level=V5))
        patch.restore()
        publisher.lose()

        publisher = self.connected(3, "carl", clean=False, level=V5, properties={SESSION_EXPIRY: 3600})
        self.exchange(publisher, publish("plain/a", b"x", 2, 7, again=True, level=V5))
        self.receive(self.exchange(self.ann))
        self.assertEqual(self.delivered, [b"x"])

    def test_isolated_node_does_not_acknowledge(self):
        self.listen("plain/a")
        self.all.partition(2)
        self.bob.send_raw(publish("plain/a", b"x", 1, 1))
        self.all.until(lambda: self.bob.ended)
        self.assertEqual(self.bob.receive(), [])

    def test_retained_message_is_delivered_once_and_retained(self):
        self.listen("plain/a")
        self.exchange(self.bob, publish("plain/a", b"x", 2, 1, retain=True))
        (live,) = self.ann.receive()
        self.assertEqual((live.payload, live.retain), (b"x", False))
        _, retained = self.exchange(self.connected(3, "carl"), subscribe(1, "plain/a"))
        self.assertEqual((retained.payload, retained.retain), (b"x", True))

    def test_publication_of_the_server_survives_a_takeover(self):
        self.listen("plain/a")
        self.all.kill(1)
        result = self.all.cores[2].router.channels.publish_in_realm("default", Message(kinds.PUBLISH, "plain.a", b"x"))
        self.all.until(lambda: result.called)
        self.successResultOf(result)
        self.assertEqual(self.payloads(self.connected(3, "ann", clean=False)), [b"x"])

    def test_earlier_entries_are_not_replayed(self):
        self.subscribe_and_disconnect("carl", node=3)
        self.send(b"old", topic="t")
        self.listen("t")
        self.all.kill(1)
        self.send(b"new", topic="t")
        self.reconnect()
        self.assertEqual(self.delivered, [b"new"])


class InterruptedMigrationTests(JournalCase):
    """Ann's session, with one waiting message, arrives on node 3, which cannot store it."""

    def setUp(self):
        super().setUp()
        self.listen("plain/a")
        self.ann.lose()
        self.send(b"1")
        self.all.run(0.1)

    def migrate_into_partition(self):
        persistence = self.all.cores[3].sessions.persistence
        take_over = persistence.take_over

        def partition_and_take_over(*arguments):
            patch.restore()
            for other in (1, 2):
                self.all.slots.groups.cut(3, other)
            self.all.messages.clock.callLater(0.01, self.all.messages.partition, 3)
            take_over(*arguments)

        patch = self.patch(persistence, "take_over", partition_and_take_over)
        self.ann = MqttNode(core=self.all.cores[3]).client("ann", clean=False)

    def test_nothing_is_delivered_before_the_session_is_stored(self):
        for slot in self.all.slots.nodes[3].slots:
            self.patch(slot.supervisor, "write_refusal", lambda: "this node does not know the time")
        self.ann = MqttNode(core=self.all.cores[3]).client("ann", clean=False)
        self.all.run(15)
        self.assertEqual([packet for packet in self.ann.receive() if isinstance(packet, Published)], [])
        self.assertTrue(self.ann.ended)

    def test_session_that_is_lost_during_the_login_is_not_replaced(self):
        core = self.all.cores[1]
        (session,) = core.hub.sessions.values()
        announcements = []
        self.patch(type(core.hub.remote_nodes), "announce_login", lambda *arguments: announcements.append(arguments[5]))
        self.ann = MqttNode(core=core).client("ann", clean=False)
        (finish_announcement,) = self.all.until(lambda: announcements)

        core.sessions.persistence.replicated.lost(session.persistent.number)
        finish_announcement(None)
        self.all.run(0.2)
        self.assertTrue(self.ann.ended)
        self.assertEqual(core.hub.sessions, {})

    def test_returning_node_does_not_undo_progress_elsewhere(self):
        self.migrate_into_partition()
        self.all.run(15)
        self.assert_progress_survives_return()

    def test_delayed_write_does_not_undo_progress_elsewhere(self):
        self.migrate_into_partition()
        self.all.run(3)  # Node 3 is still trying to store the session.
        self.assert_progress_survives_return()

    def assert_progress_survives_return(self):
        self.reconnect(node=2)
        self.all.join(3)
        self.all.run(1)

        self.send(b"2")
        self.all.run(1)
        self.reconnect(node=3)
        self.assertEqual(self.delivered, [b"1", b"2"])


class OutdatedCopyTests(JournalCase):
    """Node 1 still serves a copy of ann's session. The current one is on another node."""

    def setUp(self):
        super().setUp()
        self.listen("plain/a")
        self.all.partition(1)
        self.all.until(lambda: len(self.holders("ann")) == 2)
        _, adopter = self.holders("ann")
        self.current_node = 2 if adopter == 3 else 3
        self.connected(self.current_node, "ann", clean=False).lose()
        self.all.run(0.2)

    def test_connected_copy_does_not_replace_the_current_one(self):
        self.send(b"1")
        self.all.messages.join(1)  # The links are back before Raft tells node 1 about the adoption.
        self.all.run(1)
        self.restore_raft_links()
        self.all.until(lambda: self.ann.ended)

        self.reconnect(node=1)
        self.assertEqual(self.delivered, [b"1"])
        self.assertEqual(self.holders("ann"), [1])

    def test_node_with_an_outdated_copy_adopts_the_current_one(self):
        self.all.slots.nodes[1].slots.on_foreign_entry.clear()  # A snapshot does not report adoptions either.
        device = self.device_of_ann()
        self.all.kill(self.current_node)
        for node, adopter in self.all.orphans.items():
            if node != 1:
                adopter.stop()
        self.all.join(1)
        self.all.run(3)
        self.all.orphans[1].claim(device, lambda result: None)
        self.all.run(5)
        self.assertTrue(self.is_session_present(1))

    def device_of_ann(self):
        (session,) = self.all.cores[1].hub.sessions.values()
        return session.realm.name, session.user, session.device

    def restore_raft_links(self):
        for other in (2, 3):
            self.all.slots.groups.restore_link(1, other)


class DeviceClaimTests(JournalCase):
    def test_late_login_does_not_delete_a_session_that_was_adopted_meanwhile(self):
        self.listen("plain/a")
        self.ann.lose()
        remote_nodes = self.all.cores[1].hub.remote_nodes
        announcements = []
        patch = self.patch(type(remote_nodes), "announce_login", lambda _, *arguments: announcements.append(arguments))
        MqttNode(core=self.all.cores[1]).client("ann", clean=False)
        (arguments,) = self.all.until(lambda: announcements)
        patch.restore()

        self.all.partition(1)
        self.all.until(lambda: len(self.holders("ann")) == 2)
        self.all.messages.join(1)
        self.all.run(0.2)
        remote_nodes.announce_login(*arguments)
        self.all.run(0.2)

        self.all.kill(1)
        self.assertTrue(self.is_session_present(2))

    def test_anonymous_device_has_one_session_after_a_partition(self):
        older = self.connected(1, "carl")
        self.all.partition(1)
        newer = self.connected(2, "carl")
        self.all.join(1)
        self.all.until(lambda: older.ended)
        self.assertFalse(newer.ended)


class SessionPresentTests(JournalCase):
    def test_session_that_missed_trimmed_entries_is_not_present(self):
        self.configure(journal_bytes_max=2000)
        self.listen("plain/a")
        for adopter in self.all.orphans.values():
            self.patch(adopter, "_check_holders", lambda slot, holders: None)  # Only a login adopts the session.
        self.all.kill(1)
        self.send(*[bytes(500)] * 8)
        self.trim_journal()
        self.assertFalse(self.is_session_present(3))

    def test_idle_session_outlives_the_entries_of_others(self):
        self.configure(journal_bytes_max=2000)
        self.listen("plain/a")
        self.subscribe_and_disconnect("carl", node=3)
        self.send(*[bytes(500)] * 8, topic="t")
        self.trim_journal()
        self.all.kill(1)
        self.assertTrue(self.is_session_present(3))

    def overflow(self):
        """Send an absent client six messages, and return the two that fit in its session."""
        self.configure(session_bytes_max=2500)
        self.listen("plain/a")
        self.ann.lose()
        payloads = [b"%d" % number * 900 for number in range(6)]
        self.send(*payloads)
        self.all.run(0.1)
        return payloads[-2:]

    def test_overflowing_session_keeps_its_newest_messages_across_a_takeover(self):
        newest = self.overflow()
        self.all.kill(1)
        self.reconnect()
        self.assertEqual(self.delivered, newest)

    def test_overflowing_session_keeps_its_newest_messages_across_a_migration(self):
        newest = self.overflow()
        self.reconnect()
        self.assertEqual(self.delivered, newest)

    def test_overflowing_session_is_present_on_its_own_node(self):
        self.overflow()
        self.assertTrue(self.is_session_present(1))

    def test_loss_is_remembered_across_a_takeover(self):
        self.listen("plain/a")
        self.send(b"1")
        self.all.slots.nodes[2].history.purge(*JOURNAL, self.assertIsNone)
        self.send(b"2")
        self.all.run(0.1)
        self.all.kill(1)
        self.assertFalse(self.is_session_present(3))

    def test_session_is_not_present_after_the_journal_was_lost(self):
        self.listen("plain/a")
        self.send(b"1")
        self.all.slots.nodes[2].history.purge(*JOURNAL, self.assertIsNone)
        self.send(b"2")
        self.receive(self.exchange(self.ann))
        self.assertEqual(self.delivered, [b"1", b"2"])
        self.assertFalse(self.is_session_present(1))

    def assert_continues_after(self, cause_gap):
        self.listen("plain/a")
        self.ann.lose()
        self.send(b"1")
        self.all.run(0.1)
        with capturedLogs() as events:
            cause_gap()
            self.send(b"2")
            self.all.run(0.1)
        self.reconnect()
        self.assertEqual(self.delivered, [b"1", b"2"])
        self.assertIn("session of 'ann' may have missed publications", "".join(map(formatEvent, events)))

    def test_session_keeps_its_messages_by_default_after_the_journal_was_lost(self):
        self.configure(discard_after_gap=StoredSessions().discard_after_gap)
        self.assert_continues_after(lambda: self.all.slots.nodes[2].history.purge(*JOURNAL, self.assertIsNone))

    def test_damaged_entry_costs_a_session_no_other_message(self):
        decode_entry = reader.decode_entry

        def decode_unless_damaged(entry):
            if b"damaged" in entry.frame:
                raise RemoteProtocolError("not a frame")
            return decode_entry(entry)

        self.patch(reader, "decode_entry", decode_unless_damaged)
        self.assert_continues_after(lambda: self.send(b"damaged"))


class FilterTests(JournalCase):
    def is_journaled(self, channel):
        return self.all.cores[2].router.channels.journal.filters.matches("default", channel)

    def test_only_reliable_subscriptions_of_persistent_sessions_are_registered(self):
        self.listen("reliable")
        self.exchange(self.ann, subscribe(2, "unreliable", options=0))
        self.exchange(self.bob, subscribe(1, "clean", options=2))
        self.assertEqual(list(filter(self.is_journaled, ["reliable", "unreliable", "clean"])), ["reliable"])

    def test_qos0_bypasses_the_journal(self):
        self.listen("plain/a")
        self.exchange(self.bob, publish("plain/a", b"x"))
        self.assertEqual([packet.payload for packet in self.ann.receive()], [b"x"])
        self.assertEqual(self.read_journal().last, 0)

    def test_only_unneeded_filters_are_deleted(self):
        self.patch(filters, "SWEEP_S", 0.3)
        self.subscribe_and_disconnect("carl", node=3)
        self.listen("plain/a")
        changes = []
        self.all.cores[2].hub.shared_tables.on_changed.append(lambda table, key, value: changes.append(value))
        self.exchange(self.ann, unsubscribe(2, "plain/a"))
        self.all.run(1.5)
        self.assertFalse(self.is_journaled("plain.a"))
        self.assertEqual(changes, [None])

    def test_needed_filter_is_restored(self):
        self.listen("plain/a")
        changes = []
        self.all.cores[2].hub.shared_tables.on_changed.append(lambda table, key, value: changes.append(value))
        self.all.cores[3].hub.shared_tables.want(filters.TABLE, "default\nplain.a", None)
        self.all.run(0.3)
        self.assertEqual(changes, [None, b'["default","plain.a"]'])
        self.assertTrue(self.is_journaled("plain.a"))

    def test_filters_are_widened_when_there_are_many(self):
        self.patch(filters, "ROWS_PER_WIDTH", 1)
        self.listen("devices/1/commands")
        self.exchange(self.ann, subscribe(2, "devices/2/commands", options=1))
        self.assertTrue(self.is_journaled("devices.3.commands"))
        self.assertFalse(self.is_journaled("devices.3.readings"))
