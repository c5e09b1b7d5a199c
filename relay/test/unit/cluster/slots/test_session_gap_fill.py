"""Tests that a persistent MQTT session gets each publication of a history once, whatever happens to its node."""

from __future__ import annotations

from relay.core.sessions.migration.messages import TakeoverRequest
from relay.core.sessions.stored.replicated_session import ReplicatedPersistentSession
from relay.dialects.mqtt import session_state
from relay.interfaces.backup_records import HistoryRecord, PublicationRow
from relay.interfaces.slot_commands import ImportEnd, ImportRecords
from relay.test.support.clusters.stored_session_case import PUBCOMP, PUBREC, PUBREL, Qos2Case
from relay.test.support.fixtures.links import capture_log_lines
from relay.test.support.fixtures.mqtt import MqttNode, ack, publish, subscribe, unsubscribe
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.message import Message


def move_to_former_primary(session, offset):
    """Give a session the position in the journal that it would have after a failover of Redis."""
    cursor = session.persistent.cursor
    cursor.own_position = cursor.position._replace(epoch=f"{cursor.position.epoch}.former", offset=offset)


class GapFillTests(Qos2Case):
    topic = "disk/a"

    def setUp(self):
        super().setUp()
        for node in self.all.cores:
            self.all.share_journal(node)

    def send_during_rebuild(self, payload):
        slot = self.all.slots.nodes[1].slots.group_for("default", "disk.a")
        slot.store.mark_damaged("is damaged")
        self.all.until(lambda: not slot.group.leading)
        self.send(payload)
        self.all.until(lambda: not slot.store.damage)
        self.all.run(0.5)

    def test_nothing_is_lost_when_node_dies(self):
        self.listen("disk/a")
        self.send(b"1")
        self.receive(self.exchange(self.ann))
        self.send(b"2")

        self.all.kill(1)
        self.send(b"3", b"4")
        self.reconnect()
        self.send(b"5")
        self.receive(self.exchange(self.ann))
        self.assertEqual(self.delivered, [b"1", b"2", b"3", b"4", b"5"])

    def test_wildcard_session_misses_nothing_when_it_leaves_a_lagging_node(self):
        self.listen("disk/#")
        self.ann.lose()
        self.all.run(0.2)
        for other in (2, 3):
            self.all.slots.groups.cut(1, other)
        self.all.run(1)
        self.send(b"1")

        self.all.cores[3].hub.migrations.fetch(TakeoverRequest(device=("default", "", "ann")), lambda *result: None)
        self.all.run(8)
        self.all.join(1)
        self.all.run(3)
        self.reconnect()
        self.assertEqual(self.delivered, [b"1"])

    def test_publication_is_acknowledged_although_its_reply_was_lost_with_the_previous_node(self):
        publisher = self.connected(1, "eve", clean=False)
        self.all.run(0.3)
        for other in (2, 3):
            self.all.slots.groups.cut(1, other)
        publisher.send_raw(publish("disk/a", b"1", 2, 7))
        publisher.lose()
        self.connected(2, "eve", clean=False).lose()
        self.all.kill(1)
        self.all.run(3)

        publisher = self.connected(2, "eve", clean=False)
        publisher.send_raw(publish("disk/a", b"1", 2, 7, again=True))
        self.assertEqual(self.all.until(publisher.receive, 5), [(PUBREC, 7, 0)])

    def test_denied_topic_is_not_replayed(self):
        self.deny("disk.secret")
        self.listen("disk/#")
        self.all.kill(1)
        self.send(b"secret", topic="disk/secret")
        self.send(b"open")
        self.reconnect()
        self.assertEqual(self.delivered, [b"open"])

    def test_publications_before_the_subscription_are_not_replayed(self):
        self.send(b"old")
        self.listen("disk/a")
        self.all.kill(1)
        self.send(b"new")
        self.reconnect()
        self.assertEqual(self.delivered, [b"new"])

    def test_session_survives_the_rebuild_of_its_nodes_replica(self):
        """The copy that replaces the replica produces no events, and the session has messages waiting."""
        self.listen("disk/a")
        self.ann.lose()
        self.send(b"1")
        self.all.run(0.1)

        self.send_during_rebuild(b"2")
        self.reconnect(1)
        self.send(b"3")
        self.receive(self.exchange(self.ann))
        self.assertEqual(self.delivered, [b"1", b"2", b"3"])

    def test_first_publication_arrives_during_a_rebuild(self):
        self.send(b"old")
        self.listen("disk/a")
        self.ann.lose()
        self.send_during_rebuild(b"1")
        self.reconnect(1)
        self.assertEqual(self.delivered, [b"1"])

    def test_wildcard_misses_nothing_in_a_rebuild(self):
        lines = capture_log_lines(self)
        self.listen("disk/#")
        self.ann.lose()
        self.send(b"1")
        self.all.run(0.1)

        self.send_during_rebuild(b"2")
        self.reconnect(1)
        self.assertEqual(self.delivered, [b"1", b"2"])
        self.assertNotIn("may have missed", "".join(lines))

    def test_wildcard_gets_a_new_channel_after_two_crashes(self):
        """The node that adopts the session has started after the publication, so it has never seen the channel."""
        self.listen("disk/#")
        for adopter in self.all.orphans.values():
            self.patch(adopter, "_check_holders", lambda slot, holders: None)
        self.all.kill(1)
        self.send(b"1", topic="disk/new")
        self.all.kill(3)
        self.all.restart(3)
        self.all.share_journal(3)
        self.reconnect(3)
        self.assertEqual(self.delivered, [b"1"])

    def test_complete_takeover_of_a_wildcard_is_not_logged(self):
        lines = capture_log_lines(self)
        self.listen("disk/#")
        self.all.kill(1)
        self.send(b"1")
        self.reconnect()
        self.assertNotIn("may have missed", "".join(lines))

    def test_continuous_traffic_during_a_partition(self):
        """The isolated node sends nothing that the adopting node will send again."""
        self.listen("disk/a")
        payloads = [b"%d" % number for number in range(60)]
        for number, payload in enumerate(payloads):
            self.send(payload)
            if number == 3:
                self.all.partition(1)
            self.all.run(0.03)
            self.receive(self.ann.receive())

        self.all.run(9)
        self.receive(self.ann.receive())
        self.reconnect()
        self.assertEqual(self.delivered, payloads)

    def test_outdated_copy_does_not_replace_the_adopted_session(self):
        """The client stays on the isolated node, which compares devices with the others before it catches up."""
        self.ann = self.connected(1, "ann", clean=False, user="ann")
        self.exchange(self.ann, subscribe(1, "disk/a", options=2))

        self.all.partition(1)
        self.all.run(2.5)
        self.send(b"1")

        self.all.messages.join(1)
        self.all.run(1)
        self.all.join(1)
        self.all.run(4)
        self.reconnect(1, user="ann")
        self.assertEqual(self.delivered, [b"1"])

    def test_outdated_copy_is_not_resumed(self):
        """Resuming it would make the other nodes end the adopted session, as that of a device that has moved."""
        self.listen("disk/a")
        self.ann.lose()
        self.all.run(0.1)

        self.all.partition(1)
        self.all.run(2.5)
        self.send(b"1")

        self.all.messages.join(1)
        self.all.run(0.5)
        self.assertEqual(self.connected(1, "ann", clean=False).welcome[2], 3)

        self.all.join(1)
        self.all.run(4)
        self.reconnect(1)
        self.assertEqual(self.delivered, [b"1"])

    def test_wildcard_covers_channels_that_the_session_has_never_seen(self):
        self.send(b"old", topic="disk/b")
        self.all.run(0.01)
        self.listen("disk/#")
        self.send(b"a1")
        self.receive(self.exchange(self.ann))

        self.all.kill(1)
        for name in "abc":
            self.send(name.encode() + b"2", topic=f"disk/{name}")
        self.reconnect()
        self.assertEqual(sorted(self.delivered), [b"a1", b"a2", b"b2", b"c2"])

    def test_many_channels_cause_neither_loss_nor_duplicates(self):
        self.listen("disk/+")
        for name in "abcdef":
            self.send(name.encode(), topic=f"disk/{name}")
            self.receive(self.exchange(self.ann))
        self.all.kill(1)
        self.send(b"x")
        self.reconnect()
        self.assertEqual(b"".join(self.delivered), b"abcdefx")

    def test_time_without_a_subscription_is_not_a_gap(self):
        self.listen("disk/a")
        self.send(b"1")
        self.receive(self.exchange(self.ann))
        self.exchange(self.ann, unsubscribe(2, "disk/a"))
        self.send(b"unwanted")
        self.exchange(self.ann, subscribe(3, "disk/a", options=2))

        self.all.kill(1)
        self.send(b"2")
        self.reconnect()
        self.assertEqual(self.delivered, [b"1", b"2"])

    def test_position_migrates_with_the_session(self):
        self.listen("disk/#")
        self.send(b"1")
        self.receive(self.exchange(self.ann))
        self.ann.lose()
        self.reconnect(3)
        self.all.run(0.5)
        self.assertEqual(self.holders("ann"), [3])

        self.all.kill(3)
        self.send(b"2")
        self.reconnect(1)
        self.assertEqual(self.delivered, [b"1", b"2"])

    def test_migration_to_a_node_that_learns_late_of_what_the_client_has(self):
        """After a leader's death, a node may apply a publication only once the session has begun to move there."""
        self.listen("disk/#")
        late = []
        deliver = self.all.slots.nodes[3].on_delivered
        self.all.slots.nodes[3].on_delivered = [lambda *publication: late.append(publication)]
        self.send(b"1")
        self.receive(self.exchange(self.ann))
        self.ann.lose()

        core = self.all.cores[3]
        self.ann = MqttNode(core=core).client("ann", clean=False)
        self.all.until(lambda: any(session.subscriptions for session in core.hub.sessions.values()))

        self.all.slots.nodes[3].on_delivered = deliver
        for publication in late:
            core.histories.deliver_shared(*publication)
        _, *packets = self.all.until(self.ann.receive)
        self.receive(packets + self.exchange(self.ann))
        self.assertEqual(self.delivered, [b"1"])

    def test_repeated_subscribe_does_not_interrupt_the_flow(self):
        self.listen("disk/a")
        payloads = [b"%d" % number for number in range(12)]
        for number, payload in enumerate(payloads, 1):
            self.bob.send_raw(publish("disk/a", payload, 2, number))
            self.all.run(0.001 * number)
            self.ann.send_raw(subscribe(number, "disk/a", options=2))
            self.receive(self.exchange(self.ann))
        self.assertEqual(self.delivered, payloads)

    def test_session_stored_without_positions(self):
        """Earlier versions store neither positions nor keys. Their sessions load, and are complete from then on."""
        dump = session_state.MqttSessionState.dump
        patches = [
            self.patch(ReplicatedPersistentSession, "_dump_parts", lambda self: {}),
            self.patch(
                session_state.MqttSessionState,
                "dump",
                lambda self: {name: part for name, part in dump(self).items() if name != session_state.KEYS},
            ),
        ]

        self.listen("disk/a")
        self.send(b"1")
        self.receive(self.exchange(self.ann))
        self.all.kill(1)

        for patch in patches:
            patch.restore()
        self.reconnect(3)

        self.all.restart(1)
        self.all.share_journal(1)
        self.all.kill(3)
        self.send(b"2")
        self.reconnect(1)
        self.assertEqual(self.delivered, [b"1", b"2"])

    def test_isolated_node_does_not_confirm_what_it_cannot_store(self):
        self.listen("disk/a")
        self.all.partition(1)
        self.all.run(2.5)
        self.assertEqual(self.exchange(self.ann, subscribe(2, "u")), [])
        self.assertTrue(self.ann.ended)
        self.assertEqual(self.connected(1, "ann", clean=False).welcome[2], 3)

    def test_resent_qos2_publication_is_stored_once(self):
        """The node dies after the history has the message, but before the session records its packet ID."""
        self.exchange(self.bob, subscribe(1, "disk/a"))
        ann = self.connected(1, "ann", clean=False)
        self.patch(self.all.cores[1].sessions.persistence, "submit", lambda: None)
        ann.send_raw(publish("disk/a", b"x", 2, 7))
        self.assertEqual(len(self.all.until(self.bob.receive)), 1)

        self.all.kill(1)
        ann = self.connected(3, "ann", clean=False)
        ann.send_raw(publish("disk/a", b"x", 2, 7, again=True))
        self.assertEqual(self.all.until(ann.receive), [(PUBREC, 7, 0)])
        self.assertEqual(self.exchange(self.bob), [])

        self.assertEqual(self.exchange(ann, ack(PUBREL, 7)), [(PUBCOMP, 7, 0)])
        self.exchange(ann, publish("disk/a", b"x", 2, 7))
        self.assertEqual(len(self.bob.receive()), 1, "the same payload with a released ID is a new message")


class NewPrimaryTests(Qos2Case):
    """Ann's stored position has another suffix in its epoch than the journal, as after a failover of Redis."""

    topic = "disk/a"

    def setUp(self):
        super().setUp()
        for node in self.all.cores:
            self.all.share_journal(node)

    def receive_two_and_fail_over(self, topic_filter, lost_count=0):
        """Kill Ann's node, with her position ``lost_count`` publications beyond the journal's end."""
        self.listen(topic_filter)
        self.send(b"1", b"2")
        self.receive(self.exchange(self.ann))

        (session,) = [session for session in self.all.cores[1].hub.sessions.values() if session.device == "ann"]
        move_to_former_primary(session, offset=2 + lost_count)
        session.persistent.mark_changed()
        self.all.run(0.2)
        self.all.kill(1)

    def test_surviving_publications_are_not_repeated(self):
        self.receive_two_and_fail_over("disk/a")
        self.send(b"3")
        self.reconnect()
        self.assertEqual(self.delivered, [b"1", b"2", b"3"])

    def test_surviving_publications_are_not_repeated_to_a_wildcard(self):
        self.receive_two_and_fail_over("disk/#")
        self.send(b"3")
        self.reconnect()
        self.assertEqual(self.delivered, [b"1", b"2", b"3"])

    def test_offsets_that_were_reused_before_the_takeover_are_delivered(self):
        self.receive_two_and_fail_over("disk/a", lost_count=2)
        self.send(b"3", b"4", b"5")
        self.reconnect()
        self.assertEqual(self.delivered, [b"1", b"2", b"3", b"4", b"5"])

    def test_offsets_that_are_reused_after_the_takeover_are_delivered(self):
        self.receive_two_and_fail_over("disk/a", lost_count=2)
        self.reconnect()
        self.send(b"3")
        self.receive(self.exchange(self.ann))
        self.assertEqual(self.delivered, [b"1", b"2", b"3"])


class NewPrimaryMigrationTests(Qos2Case):
    """Ann's session leaves a node that has received nothing since a failover of Redis."""

    topic = "disk/a"

    def setUp(self):
        super().setUp()
        for node in self.all.cores:
            self.all.share_journal(node)
        self.listen("disk/a")
        self.send(b"1", b"2")
        self.receive(self.exchange(self.ann))

    def fail_over(self, offset):
        """Leave Ann at ``offset`` of the former primary, and stop her node's live events."""
        hub = self.all.cores[1].hub
        (session,) = [session for session in hub.sessions.values() if session.device == "ann"]
        move_to_former_primary(session, offset)
        subscription = session.subscriptions["disk.a"]
        epoch, _ = subscription.channel.position
        subscription.epoch = f"{epoch}.former"
        subscription.seen_offset = offset

        self.all.slots.nodes[1].on_delivered.clear()
        hub.migrations.set_catch_up(lambda then: then(False))
        self.all.run(0.2)

    def migrate(self):
        self.reconnect()
        self.all.run(1)
        self.receive(self.exchange(self.ann))

    def test_surviving_publications_are_not_repeated(self):
        self.fail_over(offset=2)
        self.send(b"3")
        self.migrate()
        self.assertEqual(self.delivered, [b"1", b"2", b"3"])

    def test_reused_offsets_are_delivered(self):
        self.fail_over(offset=4)
        self.send(b"3", b"4", b"5")
        self.migrate()
        self.assertEqual(self.delivered, [b"1", b"2", b"3", b"4", b"5"])

    def test_reused_offsets_are_delivered_after_an_unacknowledged_event(self):
        self.ann.lose()
        self.send(b"3")
        self.all.run(0.2)
        self.fail_over(offset=4)
        self.send(b"4", b"5")
        self.migrate()
        self.assertEqual(self.delivered, [b"1", b"2", b"3", b"4", b"5"])


class ImportTests(Qos2Case):
    """Ann's session comes from a standalone node, whose history the running cluster then imports under new offsets."""

    topic = "disk/a"

    def setUp(self):
        self.last_packet_id = 0
        self.delivered = []
        self.unreleased = set()

    def join_cluster(self, topic_filter):
        """Leave the session with the third of three publications waiting, and start node 1 with it."""
        disk = FakeSessionStore()
        alone = MqttNode(disk)
        ann = alone.connected("ann", clean=False)
        ann.send_raw(subscribe(1, topic_filter, options=2))
        alone.turn()
        alone.core.store()
        alone.turn()
        ann.lose()
        alone.connected("publisher").send_raw(publish(self.topic, b"3", 2, 1))
        alone.turn()
        alone.core.store()
        alone.turn()

        self.begin(own={1: disk})
        for node in self.all.cores:
            self.all.share_journal(node)
        self.all.until(lambda: not disk.sessions)
        self.connected(1, "ann", clean=False).lose()  # This renews the expiry, because the nodes' clocks have been set.

    def import_history(self):
        frames = [encode_frame(Message(kinds.EVENT, "disk.a", b"%d" % number)) for number in (1, 2, 3)]
        rows = [
            PublicationRow(offset=offset, at_ms=1, expires_ms=0, frame=frame) for offset, frame in enumerate(frames, 1)
        ]
        record = HistoryRecord("default", "disk.a", "old", (100, 1 << 20, 0), 1, rows)
        results = []
        proposer = self.all.slots.nodes[1].slots.group_for("default", "disk.a").proposer
        proposer.send(ImportRecords(1, False, [(1, record)], ImportEnd(0)), lambda entry, error: results.append(error))
        self.assertEqual(self.all.until(lambda: results), [None])
        self.all.run(0.5)

    def assert_crash_repeats_nothing(self):
        self.all.kill(1)
        self.send(b"4")
        self.reconnect()
        self.assertEqual(self.delivered, [b"3", b"4"])

    def test_crash_replays_nothing(self):
        self.join_cluster("disk/a")
        self.import_history()
        self.assert_crash_repeats_nothing()

    def test_crash_replays_nothing_to_a_wildcard(self):
        self.join_cluster("disk/#")
        self.import_history()
        self.assert_crash_repeats_nothing()

    def test_crash_after_a_migration_replays_nothing(self):
        self.join_cluster("disk/a")
        self.import_history()
        self.reconnect(3)
        self.all.run(0.5)
        self.all.kill(3)
        self.send(b"4")
        self.reconnect(1)
        self.assertEqual(self.delivered, [b"3", b"4"])

    def test_publication_before_the_import_causes_no_replay(self):
        self.join_cluster("disk/a")
        self.send(b"4")
        self.import_history()
        self.send(b"5")
        self.reconnect(1)
        self.assertEqual(self.delivered, [b"3", b"4", b"5"])
