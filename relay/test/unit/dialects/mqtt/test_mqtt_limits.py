"""Tests that an MQTT client is never told that relay has accepted something which is past a limit."""

from msgspec.structs import replace
from twisted.logger import LogLevel, capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Limits, StoredSessions
from relay.dialects.mqtt import codec, codes
from relay.errors import LimitExceeded
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.mqtt import CONFIG, CONNACK, DISCONNECT, PUBACK, V3, V5, MqttNode, publish
from relay.test.support.fixtures.session_store import FakeSessionStore

DEEP_TOPIC = "a/" * 64 + "a"
LONG_TOPIC = "a" * 256
OVERSIZED = bytes(Limits().frame_bytes_max)
PAST_A_LIMIT = {
    "mqtt.levels_max": (DEEP_TOPIC, b""),
    "255": (LONG_TOPIC, b""),
    "limits.frame_bytes_max": ("t", OVERSIZED),
}
"""A topic and a payload, by the text that names their limit."""


class PublicationTests(SynchronousTestCase):
    def setUp(self):
        self.node = MqttNode(FakeSessionStore())

    def test_mqtt_3_is_disconnected_without_an_acknowledgement(self):
        for limit, (topic, payload) in PAST_A_LIMIT.items():
            for qos in (0, 1, 2):
                client = self.node.connected()
                self.assertEqual((client.publish(topic, payload, qos), client.ended), ([], True), (limit, qos))

    def test_warning_names_the_limit(self):
        for limit, (topic, payload) in PAST_A_LIMIT.items():
            client = MqttNode().connected()
            with capturedLogs() as events:
                client.publish(topic, payload, 1)
            (warning,) = [formatEvent(event) for event in events if event["log_level"] == LogLevel.warn]
            self.assertIn(limit, warning)

    def test_mqtt_5_gets_a_failing_acknowledgement(self):
        client = self.node.connected(level=V5)
        for topic in (DEEP_TOPIC, LONG_TOPIC):
            self.assertEqual(client.publish(topic, qos=1), [(PUBACK, client.id, codes.BAD_TOPIC)])
        self.assertFalse(client.ended)

    def test_mqtt_5_is_disconnected_if_no_acknowledgement_can_tell_it(self):
        (packet,) = self.node.connected(level=V5).publish(DEEP_TOPIC, qos=0)
        self.assertEqual(packet[:2], (DISCONNECT, codes.BAD_TOPIC))

    def test_persistent_session_remains(self):
        for limit, (topic, payload) in PAST_A_LIMIT.items():
            self.node.connected(limit, clean=False).publish(topic, payload, 1)
            self.assertEqual(self.node.connected(limit, clean=False).welcome, (CONNACK, 1, 0), limit)

    def test_will_is_published(self):
        reader = self.node.connected("reader")
        reader.subscribe("gone")
        self.node.connected(will=("gone", b"", 0, False)).publish(DEEP_TOPIC, qos=1)
        self.assertEqual([each.topic for each in reader.receive()], ["gone"])

    def test_earlier_publication_is_acknowledged_first(self):
        for limit, (topic, payload) in PAST_A_LIMIT.items():
            client = self.node.connected()
            client.exchange(publish("disk/a", b"1", 1, 1), publish(topic, payload, 1, 2))
            self.node.core.store()
            self.assertEqual((client.receive(), client.ended), ([(PUBACK, 1, 0)], True), limit)

    def test_later_publication_is_not_delivered(self):
        reader = self.node.connected("reader")
        reader.subscribe("t")
        client = self.node.connected()
        client.exchange(publish("disk/a", b"1", 1, 1), publish(DEEP_TOPIC, b"2", 1, 2), publish("t", b"3", 1, 3))
        client.exchange(publish("t", b"4", 1, 4))
        self.assertEqual(reader.receive(), [])

    def test_publication_behind_one_that_the_core_refuses_is_not_delivered(self):
        def limit_channel(session, message):
            if message.name == "limited":
                raise LimitExceeded("no more")
            return message

        node = MqttNode(core=Core(CONFIG, before_message=limit_channel))
        reader = node.connected("reader")
        reader.subscribe("t")
        client = node.connected()
        answers = client.exchange(publish("limited", b"1", 1, 1), publish("t", b"2", 1, 2))
        self.assertEqual((answers, client.ended, reader.receive()), ([], True, []))


class StoredSessionTests(SynchronousTestCase):
    def setUp(self):
        self.config = replace(CONFIG, stored_sessions=StoredSessions(sessions_max=1))
        self.disk = FakeSessionStore()
        self.node = MqttNode(self.disk, core=Core(self.config))
        self.node.connected("first", clean=False)

    def log_in(self, client, expiry_s, clean=False):
        """Return the CONNACK of an MQTT 5 client."""
        (connack,) = self.node.client(client, V5, clean=clean, properties={codec.SESSION_EXPIRY: expiry_s}).receive()
        return connack

    def test_mqtt_3_is_refused(self):
        self.assertEqual(self.node.client("second", V3, clean=False).receive(), [(CONNACK, 0, 3)])

    def test_refusal_names_the_limit(self):
        _, _, code, properties = self.log_in("second", 3600)
        self.assertEqual(code, codes.QUOTA)
        self.assertIn("stored_sessions.sessions_max", properties[codec.REASON])

    def test_session_that_is_not_stored_is_accepted(self):
        for expiry_s in (0, 10):
            self.assertEqual(self.log_in("second", expiry_s)[2], codes.SUCCESS)

    def test_short_session_cannot_be_continued_as_a_stored_one(self):
        self.log_in("second", 10)
        self.assertEqual(self.log_in("second", 3600)[2], codes.QUOTA)

    def test_stored_session_can_be_continued(self):
        self.assertEqual(self.log_in("first", 3600)[1:3], (1, codes.SUCCESS))

    def test_stored_session_can_be_replaced(self):
        self.assertEqual(self.log_in("first", 3600, clean=True)[1:3], (0, codes.SUCCESS))
        self.assertEqual(len(self.disk.sessions), 1)

    def test_ended_session_makes_room(self):
        self.node.connected("first", clean=True)
        self.assertEqual(self.log_in("second", 3600)[2], codes.SUCCESS)

    def test_node_without_a_store_has_no_limit(self):
        node = MqttNode(core=Core(self.config))
        for client in ("first", "second"):
            self.assertEqual(node.connected(client, clean=False).welcome, (CONNACK, 0, 0))
