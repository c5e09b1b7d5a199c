"""Tests for persistent MQTT sessions: reconnects, node restarts and limits."""

from __future__ import annotations

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config import StoredSessions
from relay.dialects.mqtt import codec
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.mqtt import CONFIG, V3, V5, MqttNode, Published, ack, publish, subscribe, unsubscribe
from relay.test.support.fixtures.session_store import Disk


class Sessions(SynchronousTestCase):
    """What outlives a connection."""

    def setUp(self) -> None:
        self.node = MqttNode()

    def test_clean_start_decides_session_present(self) -> None:
        """Session Present says whether there was one. Without clean start it goes on, subscriptions and all."""
        lasting = {codec.SESSION_EXPIRY: 100}
        for level, more in ((V3, {}), (V5, {"properties": lasting})):
            client = self.node.connected("a", level, clean=False, **more)
            self.assertEqual(client.welcome[1], 0)
            client.subscribe("t", options=1)
            client.lose()
            self.node.connected("b").publish("t", b"x", 1)
            client = self.node.client("a", level, clean=False, **more)
            welcome, got = client.heard()
            self.assertEqual((welcome[1], got.payload, got.again), (1, b"x", False))
            client.lose()
            client = self.node.connected("a", level, clean=True)
            self.assertEqual(client.welcome[1], 0)
            self.node.connected("b").publish("t", b"x", 1)
            self.assertEqual(client.heard(), [])
            client.lose()
            self.assertEqual(self.node.connected("a", level, clean=False, **more).welcome[1], 0)
            self.node.connected("a", level, clean=True).lose()

    def test_unacknowledged_packets_are_resent(self) -> None:
        """On a new connection unacknowledged PUBLISH packets come again with their packet ids and DUP, and PUBREL."""
        client = self.node.connected("a", clean=False)
        client.subscribe("t", options=2)
        sender = self.node.connected("b")
        for qos in (1, 2, 2, 0, 2):
            sender.publish("t", b"%d" % qos, qos)
        one, two, three, _, five = client.heard()
        client.raw(ack(0x50, two.id), ack(0x50, five.id), ack(0x70, five.id))
        client.lose()
        sender.publish("t", b"new", 1)
        client = self.node.client("a", clean=False)
        _, *found = client.heard()
        new = found.pop()
        self.assertEqual(
            found,
            [
                Published("t", b"1", 1, False, True, one.id),
                (0x62, two.id, 0),
                Published("t", b"2", 2, False, True, three.id),
            ],
        )
        self.assertEqual((new.payload, new.again), (b"new", False))
        client.raw(ack(0x40, one.id), ack(0x70, two.id), ack(0x50, three.id), ack(0x70, three.id), ack(0x40, new.id))
        client.lose()
        self.assertEqual(len(self.node.client("a", clean=False).heard()), 1)

    def test_in_flight_messages_outlive_subscription_changes(self) -> None:
        """What is under way is finished, whatever the client subscribes to meanwhile."""
        client = self.node.connected("a", clean=False)
        client.subscribe("t", options=2)
        self.node.connected("b").publish("t", b"x", 2)
        (first,) = client.heard()
        for change in (subscribe(8, "t"), unsubscribe(9, "t")):
            client.asked(change)
            client.lose()
            client = self.node.client("a", clean=False)
            _, again = client.heard()
            self.assertEqual(again, Published("t", b"x", 2, False, True, first.id))
        self.assertEqual(client.asked(ack(0x50, first.id), ack(0x70, first.id)), [(0x62, first.id, 0)])
        client.lose()
        self.assertEqual(self.node.client("a", clean=False).heard(), [(0x20, 1, 0)])

    def test_qos2_ids_survive_reconnect(self) -> None:
        """Packet ids of QoS 2 that were taken and not released are known on the next connection."""
        receiver = self.node.connected("r")
        receiver.subscribe("t")
        sender = self.node.connected("a", clean=False)
        sender.raw(publish("t", b"x", 2, 7))
        sender.lose()
        sender = self.node.connected("a", clean=False)
        self.assertEqual(sender.asked(publish("t", b"x", 2, 7, again=True)), [(0x50, 7, 0)])
        self.assertEqual(len(receiver.heard()), 1)
        self.assertEqual(sender.asked(ack(0x62, 7)), [(0x70, 7, 0)])

    def test_ack_follows_durable_write(self) -> None:
        """PUBACK and PUBREC come when the message is on the disk; over a new connection, too, and then once."""
        receiver = self.node.connected("r")
        receiver.raw(subscribe(1, "disk/t"))
        self.node.core.store()
        self.assertEqual(receiver.heard(), [(0x90, 1, 0)])
        sender = self.node.connected("a", clean=False)
        self.assertEqual(sender.asked(publish("disk/t", b"1", 1, 1), publish("disk/t", b"2", 2, 2)), [])
        sender.lose()
        sender = self.node.connected("a", clean=False)
        self.assertEqual(sender.asked(publish("disk/t", b"2", 2, 2, again=True)), [])
        self.node.core.store()
        self.assertEqual(sender.heard(), [(0x50, 2, 0)])
        self.assertEqual([each.payload for each in receiver.heard()], [b"1", b"2"])

    def test_expired_message_is_not_sent(self) -> None:
        """What is over before it could be sent is not sent; else the client hears how long it still counts."""
        receiver = self.node.connected("r", V5, clean=False, properties={codec.SESSION_EXPIRY: 100})
        receiver.subscribe("t", options=1)
        receiver.lose()
        sender = self.node.connected("s", V5)
        for qos, expiry_s in ((0, 20), (1, 5), (1, 20), (2, 0)):
            sender.publish("t", b"%d" % expiry_s, qos, properties={codec.EXPIRY: expiry_s})
        self.node.core.pass_time(7)
        receiver = self.node.client("r", V5, clean=False, properties={codec.RECEIVE_MAX: 1})
        _, found = receiver.heard()
        self.assertEqual((found.payload, found.qos, found.properties), (b"20", 1, {codec.EXPIRY: 13}))
        self.assertEqual(sender.publish("t", b"late", 1, properties={codec.EXPIRY: 3}), [(0x40, sender.id, 0)])
        sender.publish("t", b"on time", 1)
        self.node.core.pass_time(4)
        (last,) = receiver.asked(ack(0x40, found.id))
        self.assertEqual(last.payload, b"on time")

    def test_large_offline_backlog_is_delivered(self) -> None:
        """All of it comes, also when it is more than may wait for one who is there."""
        self.node = MqttNode(waiting_max=3, in_flight_max=2)
        self.node.connected("a", clean=False).subscribe("t", options=1)
        self.node.connected("a", clean=False).lose()
        sender = self.node.connected("b")
        for number in range(20):
            sender.publish("t", b"%d" % number, 1)
        client = self.node.client("a", clean=False)
        _, *found = client.heard()
        got = []
        while found:
            got += [int(each.payload) for each in found]
            found = client.asked(*(ack(0x40, each.id) for each in found))
        self.assertEqual(got, list(range(20)))

    def test_unstored_session_drops_oldest_messages(self) -> None:
        """A session that waits only shortly, and is not stored, keeps as much as others; beyond it the oldest messages
        are dropped, and neither the session nor its subscriptions."""
        config = msgspec.structs.replace(CONFIG, stored_sessions=StoredSessions(session_bytes_max=2_000_000))
        self.node = MqttNode(core=Core(config))
        sender = self.node.connected("b")
        for count, first in ((15, 0), (30, 11)):
            lasting = {"properties": {codec.SESSION_EXPIRY: 20}, "clean": False}
            client = self.node.connected("a", V5, **lasting)
            client.subscribe("t", options=1)
            client.lose()
            for number in range(count):
                sender.publish("t", b"%d" % number + bytes(100_000), 1)
            welcome, *found = self.node.client("a", V5, **lasting).heard()
            self.assertEqual(welcome[1], 1)
            self.assertEqual([int(each.payload.rstrip(b"\0")) for each in found], list(range(first, count)))
            self.node.connected("a", V5).raw(b"\xe0\0")

    def test_overload_is_refused_or_retried_by_version(self) -> None:
        """What the core cannot take now is refused in MQTT 5; in 3.1.1 it comes again, and is not lost."""
        hub = self.node.core.hub
        limits = msgspec.structs.replace(hub.config.limits, held_frames_max=1)
        hub.reconfigure(msgspec.structs.replace(hub.config, limits=limits))
        receiver = self.node.connected("r")
        receiver.subscribe("t")
        for level in (V5, V3):
            more = {"properties": {codec.SESSION_EXPIRY: 60}} if level == V5 else {}
            sender = self.node.connected("s", level, clean=False, **more)
            data = [publish(topic, b"", 1, id_, level=level) for id_, topic in enumerate(("disk/x", "t", "t"), 1)]
            sender.raw(*data)
            self.node.core.store()
            found = sender.heard()
            self.assertEqual(len(receiver.heard()), 1)
            self.assertEqual((0x40, 3, 0x97) in found, level == V5)
            self.assertEqual(sender.ended, level == V3)
            sender.lose()
        sender = self.node.connected("s", clean=False)
        self.assertEqual(sender.asked(publish("t", b"", 1, 3, again=True)), [(0x40, 3, 0)])
        self.assertEqual(len(receiver.heard()), 1)

    def test_session_expiry_interval_is_honoured(self) -> None:
        """A session ends when the client has been away for as long as it said; MQTT 5 may change that as it leaves."""
        node = MqttNode(session_s_max=50)
        client = node.connected("a", V5, clean=False, properties={codec.SESSION_EXPIRY: 100})
        self.assertEqual(client.welcome[3][codec.SESSION_EXPIRY], 50)
        for leaving, away_s, present in (
            (b"", 45, 1),
            (b"", 55, 0),
            (b"\xe0\0", 45, 1),
            (b"\xe0\x07\0\x05\x11\0\0\0\x0a", 15, 0),
        ):
            client.raw(leaving) if leaving else None
            client.lose()
            node.core.pass_time(away_s)
            client = node.connected("a", V5, clean=False, properties={codec.SESSION_EXPIRY: 100})
            self.assertEqual(client.welcome[1], present, (leaving, away_s))
        short = node.connected("b", V5)
        self.assertEqual(short.asked(b"\xe0\x07\0\x05\x11\0\0\0\x0a")[0][:2], (0xE0, 0x82))


class Limits(SynchronousTestCase):
    """The section ``mqtt``; each limit is reached."""

    def test_limits_are_announced_to_mqtt5_clients(self) -> None:
        """MQTT 5 clients are told of them when they connect."""
        node = MqttNode(
            levels_max=3, topic_aliases_max=2, receive_max=7, keep_alive_s_max=20, in_flight_max=2, session_s_max=9
        )
        client = node.connected("a", V5, keep_alive=30, clean=False, properties={codec.SESSION_EXPIRY: 10})
        self.assertEqual(
            client.welcome[3],
            {
                codec.RECEIVE_MAX: 7,
                codec.PACKET_MAX: 1_048_576,
                codec.ALIAS_MAX: 2,
                codec.KEEP_ALIVE: 20,
                codec.SESSION_EXPIRY: 9,
            },
        )
        self.assertEqual(node.connected("n", V5).welcome[3][codec.KEEP_ALIVE], 20)
        self.assertNotIn(codec.KEEP_ALIVE, node.connected("k", V5, keep_alive=20).welcome[3])
        self.assertEqual(client.publish("a/b/c", b"", 1)[0][2], 0x10)
        self.assertEqual(client.publish("a/b/c/d", b"", 1)[0][2], 0x90)
        self.assertEqual(client.asked(subscribe(9, "a/b/#", "a/b/c/#", options=1, level=V5)), [(0x90, 9, 1, 0x8F)])
        # More than the client was told to send at most: nothing is lost.
        many = [publish("x", b"", 2, number, level=V5) for number in range(100, 120)]
        self.assertEqual([each[:2] for each in client.asked(*many)], [(0x50, number) for number in range(100, 120)])
        for _ in range(3):
            node.connected("s").publish("a/b", b"", 1)
        self.assertEqual(len(client.heard()), 2)
        self.assertEqual(client.publish("x", properties={codec.ALIAS: 2}), [])
        self.assertEqual(client.publish("x", properties={codec.ALIAS: 3})[0][:2], (0xE0, 0x94))

    def test_aliases_and_persistent_sessions_can_be_disabled(self) -> None:
        """No aliases, and sessions that end with their connection."""
        node = MqttNode(topic_aliases_max=0, session_s_max=0)
        lasting = {"clean": False, "properties": {codec.SESSION_EXPIRY: 10}}
        client = node.connected("a", V5, **lasting)
        self.assertEqual((client.welcome[3].get(codec.ALIAS_MAX), client.welcome[3][codec.SESSION_EXPIRY]), (None, 0))
        client.lose()
        self.assertEqual(node.connected("a", V5, **lasting).welcome[1], 0)
        self.assertEqual(node.connected("b", V5).publish("x", properties={codec.ALIAS: 1})[0][:2], (0xE0, 0x94))


class Restarts(SynchronousTestCase):
    """A node that ends without a word, and comes back."""

    def test_sessions_survive_restart_without_loss_or_duplicates(self) -> None:
        """Sessions go on as after a lost connection: subscriptions, what is under way both ways, what waits."""
        disk = Disk()
        node = MqttNode(disk)
        client = node.connected("a", clean=False)
        client.subscribe("t/+", "$share/g/s", options=2)
        sender = node.connected("s", clean=False)
        for qos in (1, 2, 2):
            sender.publish("t/x", b"%d" % qos, qos)
        one, two, three = client.heard()
        self.assertEqual(client.asked(ack(0x50, two.id)), [(0x62, two.id, 0)])
        client.lose()
        sender.publish("t/x", b"away", 1)
        last = sender.id
        self.assertEqual(sender.asked(publish("t/x", b"taken", 2, 99)), [(0x50, 99, 0)])

        node = MqttNode(disk, 100)
        sender = node.connected("s", clean=False)
        self.assertEqual(sender.welcome[1], 1)
        self.assertEqual(sender.asked(publish("t/x", b"taken", 2, 99, again=True)), [(0x50, 99, 0)])
        self.assertEqual(sender.asked(ack(0x62, 99)), [(0x70, 99, 0)])
        sender.id = last
        sender.publish("t/y", b"after", 1)
        sender.publish("s", b"shared", 1)
        welcome, *found = node.client("a", clean=False).heard()
        self.assertEqual((welcome, found[1]), ((0x20, 1, 0), (0x62, two.id, 0)))
        del found[1]
        self.assertEqual(
            [(each.payload, each.qos, each.again, each.id) for each in found[:2]],
            [(b"1", 1, True, one.id), (b"2", 2, True, three.id)],
        )
        self.assertEqual([each.payload for each in found[2:]], [b"away", b"taken", b"after", b"shared"])
        self.assertEqual({each.again for each in found[2:]}, {False})

    def test_nothing_is_sent_before_it_is_stored(self) -> None:
        """What a client hears is on the disk: else it would not send it again after a crash."""
        disk = Disk()
        node = MqttNode(disk)
        receiver, sender = node.connected("a", clean=False), node.connected("s")
        receiver.subscribe("t", options=1)
        disk.at_once = False
        self.assertEqual(sender.publish("t", b"x", 1), [])
        self.assertEqual(receiver.heard(), [])
        disk.work()
        self.assertEqual(sender.heard(), [(0x40, sender.id, 0)])
        self.assertEqual([each.payload for each in receiver.heard()], [b"x"])

    def test_session_expires_while_node_is_down(self) -> None:
        """The time that a session waits for its client goes on while the node is down."""
        disk = Disk()
        lasting = {"clean": False, "properties": {codec.SESSION_EXPIRY: 1000}}
        MqttNode(disk).connected("a", V5, **lasting).lose()
        self.assertEqual(MqttNode(disk, 900).connected("a", V5, **lasting).welcome[1], 1)
        MqttNode(disk, 950).connected("a", V5, **lasting).lose()
        self.assertEqual(MqttNode(disk, 2000).connected("a", V5, **lasting).welcome[1], 0)
