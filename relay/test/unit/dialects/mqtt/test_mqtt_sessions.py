"""Tests for persistent MQTT sessions: reconnects, node restarts and limits."""

from __future__ import annotations

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config import StoredSessions
from relay.dialects.mqtt import codec
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.mqtt import CONFIG, V3, V5, MqttNode, Published, ack, publish, subscribe, unsubscribe
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.test.support.samples.mqtt_codes import (
    CONNACK,
    DISCONNECT,
    DISCONNECT_PACKET,
    NO_MATCHING_SUBSCRIBERS,
    PROTOCOL_ERROR,
    PUBACK,
    PUBCOMP,
    PUBREC,
    PUBREL,
    QUOTA_EXCEEDED,
    SUBACK,
    TOPIC_ALIAS_INVALID,
    TOPIC_FILTER_INVALID,
    TOPIC_NAME_INVALID,
)


class SessionTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = MqttNode()

    def test_clean_start_decides_session_present(self) -> None:
        persistent = {codec.SESSION_EXPIRY: 100}
        for level, options in ((V3, {}), (V5, {"properties": persistent})):
            client = self.node.connected("a", level, clean=False, **options)
            self.assertEqual(client.welcome[1], 0)
            client.subscribe("t", options=1)
            client.lose()

            self.node.connected("b").publish("t", b"x", 1)
            client = self.node.client("a", level, clean=False, **options)
            welcome, received = client.receive()
            self.assertEqual((welcome[1], received.payload, received.again), (1, b"x", False))
            client.lose()

            client = self.node.connected("a", level, clean=True)
            self.assertEqual(client.welcome[1], 0)
            self.node.connected("b").publish("t", b"x", 1)
            self.assertEqual(client.receive(), [])
            client.lose()
            self.assertEqual(self.node.connected("a", level, clean=False, **options).welcome[1], 0)
            self.node.connected("a", level, clean=True).lose()

    def test_unacknowledged_packets_are_resent(self) -> None:
        client = self.node.connected("a", clean=False)
        client.subscribe("t", options=2)
        sender = self.node.connected("b")
        for qos in (1, 2, 2, 0, 2):
            sender.publish("t", b"%d" % qos, qos)
        one, two, three, _, five = client.receive()
        client.send_raw(ack(PUBREC, two.id), ack(PUBREC, five.id), ack(PUBCOMP, five.id))
        client.lose()

        sender.publish("t", b"new", 1)
        client = self.node.client("a", clean=False)
        _, *packets = client.receive()
        new = packets.pop()
        self.assertEqual(
            packets,
            [
                Published("t", b"1", 1, False, True, one.id),
                (PUBREL, two.id, 0),
                Published("t", b"2", 2, False, True, three.id),
            ],
        )
        self.assertEqual((new.payload, new.again), (b"new", False))

        client.send_raw(
            ack(PUBACK, one.id),
            ack(PUBCOMP, two.id),
            ack(PUBREC, three.id),
            ack(PUBCOMP, three.id),
            ack(PUBACK, new.id),
        )
        client.lose()
        self.assertEqual(len(self.node.client("a", clean=False).receive()), 1)

    def test_in_flight_messages_outlive_subscription_changes(self) -> None:
        client = self.node.connected("a", clean=False)
        client.subscribe("t", options=2)
        self.node.connected("b").publish("t", b"x", 2)
        (first,) = client.receive()
        for change in (subscribe(8, "t"), unsubscribe(9, "t")):
            client.exchange(change)
            client.lose()
            client = self.node.client("a", clean=False)
            _, again = client.receive()
            self.assertEqual(again, Published("t", b"x", 2, False, True, first.id))
        self.assertEqual(client.exchange(ack(PUBREC, first.id), ack(PUBCOMP, first.id)), [(PUBREL, first.id, 0)])
        client.lose()
        self.assertEqual(self.node.client("a", clean=False).receive(), [(CONNACK, 1, 0)])

    def test_qos2_ids_survive_reconnect(self) -> None:
        receiver = self.node.connected("r")
        receiver.subscribe("t")
        sender = self.node.connected("a", clean=False)
        sender.send_raw(publish("t", b"x", 2, 7))
        sender.lose()

        sender = self.node.connected("a", clean=False)
        self.assertEqual(sender.exchange(publish("t", b"x", 2, 7, again=True)), [(PUBREC, 7, 0)])
        self.assertEqual(len(receiver.receive()), 1)
        self.assertEqual(sender.exchange(ack(PUBREL, 7)), [(PUBCOMP, 7, 0)])

    def test_ack_follows_durable_write(self) -> None:
        receiver = self.node.connected("r")
        receiver.send_raw(subscribe(1, "disk/t"))
        self.node.core.store()
        self.assertEqual(receiver.receive(), [(SUBACK, 1, 0)])
        sender = self.node.connected("a", clean=False)
        self.assertEqual(sender.exchange(publish("disk/t", b"1", 1, 1), publish("disk/t", b"2", 2, 2)), [])

        sender.lose()
        sender = self.node.connected("a", clean=False)
        self.assertEqual(sender.exchange(publish("disk/t", b"2", 2, 2, again=True)), [])

        self.node.core.store()
        self.assertEqual(sender.receive(), [(PUBREC, 2, 0)])
        self.assertEqual([packet.payload for packet in receiver.receive()], [b"1", b"2"])

    def test_expired_message_is_not_sent(self) -> None:
        """A message that has not expired carries its remaining lifetime."""
        receiver = self.node.connected("r", V5, clean=False, properties={codec.SESSION_EXPIRY: 100})
        receiver.subscribe("t", options=1)
        receiver.lose()
        sender = self.node.connected("s", V5)
        for qos, expiry_s in ((0, 20), (1, 5), (1, 20), (2, 0)):
            sender.publish("t", b"%d" % expiry_s, qos, properties={codec.EXPIRY: expiry_s})

        self.node.core.pass_time(7)
        receiver = self.node.client("r", V5, clean=False, properties={codec.RECEIVE_MAX: 1})
        _, delivery = receiver.receive()
        self.assertEqual((delivery.payload, delivery.qos, delivery.properties), (b"20", 1, {codec.EXPIRY: 13}))

        self.assertEqual(sender.publish("t", b"late", 1, properties={codec.EXPIRY: 3}), [(PUBACK, sender.id, 0)])
        sender.publish("t", b"on time", 1)
        self.node.core.pass_time(4)
        (last,) = receiver.exchange(ack(PUBACK, delivery.id))
        self.assertEqual(last.payload, b"on time")

    def test_large_offline_backlog_is_delivered(self) -> None:
        """The backlog may exceed ``waiting_max``, the limit for connected clients."""
        self.node = MqttNode(waiting_max=3, in_flight_max=2)
        self.node.connected("a", clean=False).subscribe("t", options=1)
        self.node.connected("a", clean=False).lose()
        sender = self.node.connected("b")
        for number in range(20):
            sender.publish("t", b"%d" % number, 1)

        client = self.node.client("a", clean=False)
        _, *packets = client.receive()
        received = []
        while packets:
            received += [int(packet.payload) for packet in packets]
            packets = client.exchange(*(ack(PUBACK, packet.id) for packet in packets))
        self.assertEqual(received, list(range(20)))

    def test_unstored_session_drops_oldest_messages(self) -> None:
        config = msgspec.structs.replace(CONFIG, stored_sessions=StoredSessions(session_bytes_max=2_000_000))
        self.node = MqttNode(core=Core(config))
        sender = self.node.connected("b")
        for count, first in ((15, 0), (30, 11)):
            persistent = {"properties": {codec.SESSION_EXPIRY: 20}, "clean": False}
            client = self.node.connected("a", V5, **persistent)
            client.subscribe("t", options=1)
            client.lose()
            for number in range(count):
                sender.publish("t", b"%d" % number + bytes(100_000), 1)
            welcome, *packets = self.node.client("a", V5, **persistent).receive()
            self.assertEqual(welcome[1], 1)
            self.assertEqual([int(packet.payload.rstrip(b"\0")) for packet in packets], list(range(first, count)))
            self.node.connected("a", V5).send_raw(DISCONNECT_PACKET)

    def test_overload_is_refused_or_retried_by_version(self) -> None:
        """MQTT 5 gets a reason code. MQTT 3.1.1 is disconnected, so that the client resends."""
        hub = self.node.core.hub
        limits = msgspec.structs.replace(hub.config.limits, held_frames_max=1)
        hub.reconfigure(msgspec.structs.replace(hub.config, limits=limits))
        receiver = self.node.connected("r")
        receiver.subscribe("t")

        for level in (V5, V3):
            options = {"properties": {codec.SESSION_EXPIRY: 60}} if level == V5 else {}
            sender = self.node.connected("s", level, clean=False, **options)
            data = [publish(topic, b"", 1, id_, level=level) for id_, topic in enumerate(("disk/x", "t", "t"), 1)]
            sender.send_raw(*data)
            self.node.core.store()
            packets = sender.receive()
            self.assertEqual(len(receiver.receive()), 1)
            self.assertEqual((PUBACK, 3, QUOTA_EXCEEDED) in packets, level == V5)
            self.assertEqual(sender.ended, level == V3)
            sender.lose()
        sender = self.node.connected("s", clean=False)
        self.assertEqual(sender.exchange(publish("t", b"", 1, 3, again=True)), [(PUBACK, 3, 0)])
        self.assertEqual(len(receiver.receive()), 1)

    def test_session_expiry_interval_is_honoured(self) -> None:
        node = MqttNode(session_s_max=50)
        client = node.connected("a", V5, clean=False, properties={codec.SESSION_EXPIRY: 100})
        self.assertEqual(client.welcome[3][codec.SESSION_EXPIRY], 50)
        for leaving, away_s, present in (
            (b"", 45, 1),
            (b"", 55, 0),
            (DISCONNECT_PACKET, 45, 1),
            (b"\xe0\x07\0\x05\x11\0\0\0\x0a", 15, 0),
        ):
            if leaving:
                client.send_raw(leaving)
            client.lose()
            node.core.pass_time(away_s)
            client = node.connected("a", V5, clean=False, properties={codec.SESSION_EXPIRY: 100})
            self.assertEqual(client.welcome[1], present, (leaving, away_s))

        short = node.connected("b", V5)
        self.assertEqual(short.exchange(b"\xe0\x07\0\x05\x11\0\0\0\x0a")[0][:2], (DISCONNECT, PROTOCOL_ERROR))


class LimitTests(SynchronousTestCase):
    def test_limits_are_announced_to_mqtt5_clients(self) -> None:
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

        self.assertEqual(client.publish("a/b/c", b"", 1)[0][2], NO_MATCHING_SUBSCRIBERS)
        self.assertEqual(client.publish("a/b/c/d", b"", 1)[0][2], TOPIC_NAME_INVALID)
        self.assertEqual(
            client.exchange(subscribe(9, "a/b/#", "a/b/c/#", options=1, level=V5)),
            [(SUBACK, 9, 1, TOPIC_FILTER_INVALID)],
        )

        # Nothing is lost if the client exceeds Receive Maximum.
        many = [publish("x", b"", 2, number, level=V5) for number in range(100, 120)]
        self.assertEqual(
            [packet[:2] for packet in client.exchange(*many)], [(PUBREC, number) for number in range(100, 120)]
        )

        for _ in range(3):
            node.connected("s").publish("a/b", b"", 1)
        self.assertEqual(len(client.receive()), 2)

        self.assertEqual(client.publish("x", properties={codec.ALIAS: 2}), [])
        self.assertEqual(client.publish("x", properties={codec.ALIAS: 3})[0][:2], (DISCONNECT, TOPIC_ALIAS_INVALID))

    def test_aliases_and_persistent_sessions_can_be_disabled(self) -> None:
        node = MqttNode(topic_aliases_max=0, session_s_max=0)
        persistent = {"clean": False, "properties": {codec.SESSION_EXPIRY: 10}}
        client = node.connected("a", V5, **persistent)
        self.assertEqual((client.welcome[3].get(codec.ALIAS_MAX), client.welcome[3][codec.SESSION_EXPIRY]), (None, 0))
        client.lose()
        self.assertEqual(node.connected("a", V5, **persistent).welcome[1], 0)
        self.assertEqual(
            node.connected("b", V5).publish("x", properties={codec.ALIAS: 1})[0][:2], (DISCONNECT, TOPIC_ALIAS_INVALID)
        )


class RestartTests(SynchronousTestCase):
    """A node crashes and restarts with the same store."""

    def test_sessions_survive_restart_without_loss_or_duplicates(self) -> None:
        disk = FakeSessionStore()
        node = MqttNode(disk)
        client = node.connected("a", clean=False)
        client.subscribe("t/+", "$share/g/s", options=2)
        sender = node.connected("s", clean=False)
        for qos in (1, 2, 2):
            sender.publish("t/x", b"%d" % qos, qos)
        one, two, three = client.receive()
        self.assertEqual(client.exchange(ack(PUBREC, two.id)), [(PUBREL, two.id, 0)])
        client.lose()
        sender.publish("t/x", b"away", 1)
        last = sender.id
        self.assertEqual(sender.exchange(publish("t/x", b"taken", 2, 99)), [(PUBREC, 99, 0)])

        node = MqttNode(disk, 100)
        sender = node.connected("s", clean=False)
        self.assertEqual(sender.welcome[1], 1)
        self.assertEqual(sender.exchange(publish("t/x", b"taken", 2, 99, again=True)), [(PUBREC, 99, 0)])
        self.assertEqual(sender.exchange(ack(PUBREL, 99)), [(PUBCOMP, 99, 0)])
        sender.id = last
        sender.publish("t/y", b"after", 1)
        sender.publish("s", b"shared", 1)
        welcome, *packets = node.client("a", clean=False).receive()
        self.assertEqual((welcome, packets[1]), ((CONNACK, 1, 0), (PUBREL, two.id, 0)))
        del packets[1]
        self.assertEqual(
            [(packet.payload, packet.qos, packet.again, packet.id) for packet in packets[:2]],
            [(b"1", 1, True, one.id), (b"2", 2, True, three.id)],
        )
        self.assertEqual([packet.payload for packet in packets[2:]], [b"away", b"taken", b"after", b"shared"])
        self.assertEqual({packet.again for packet in packets[2:]}, {False})

    def test_nothing_is_sent_before_it_is_stored(self) -> None:
        """A client does not resend what was acknowledged, so it must survive a crash."""
        disk = FakeSessionStore()
        node = MqttNode(disk)
        receiver = node.connected("a", clean=False)
        sender = node.connected("s")
        receiver.subscribe("t", options=1)
        disk.at_once = False
        self.assertEqual(sender.publish("t", b"x", 1), [])
        self.assertEqual(receiver.receive(), [])

        disk.complete_writes()
        self.assertEqual(sender.receive(), [(PUBACK, sender.id, 0)])
        self.assertEqual([packet.payload for packet in receiver.receive()], [b"x"])

    def test_session_expires_while_node_is_down(self) -> None:
        disk = FakeSessionStore()
        persistent = {"clean": False, "properties": {codec.SESSION_EXPIRY: 1000}}
        MqttNode(disk).connected("a", V5, **persistent).lose()
        self.assertEqual(MqttNode(disk, 900).connected("a", V5, **persistent).welcome[1], 1)
        MqttNode(disk, 950).connected("a", V5, **persistent).lose()
        self.assertEqual(MqttNode(disk, 2000).connected("a", V5, **persistent).welcome[1], 0)
