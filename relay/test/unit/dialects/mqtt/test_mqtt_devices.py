"""Tests for the broker behaviour that MQTT devices, tools and bridges configured for Mosquitto rely on."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st
from twisted.logger import LogLevel, capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.monitoring.rejection_log import LOG_PERIOD_S, RejectionLog
from relay.config.auth import Anonymous, Permit
from relay.core.auth.anonymous import AnonymousAuthenticator
from relay.core.auth.grant import Declined
from relay.core.permissions import intersect
from relay.dialects.mqtt import codec
from relay.dialects.registry import SubprotocolSelector
from relay.errors import Unauthenticated
from relay.test.support.fixtures.core import Core, FakePeer
from relay.test.support.fixtures.mqtt import (
    CONFIG,
    V3,
    V5,
    MqttClient,
    MqttNode,
    Published,
    connect,
    subscribe,
    unsubscribe,
)
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.test.support.samples.mqtt_codes import (
    CLIENT_ID_NOT_VALID,
    CONNACK,
    DISCONNECT,
    NO_MATCHING_SUBSCRIBERS,
    PACKET_ID_NOT_FOUND,
    PROTOCOL_ERROR,
    PUBACK,
    PUBCOMP,
    PUBREC,
    PUBREL,
    SUBACK,
    UNSPECIFIED_ERROR,
    UNSUBACK,
)
from relay.wire import kinds, names
from relay.wire.handshake import Hello


class BridgeTests(SynchronousTestCase):
    def bridge(self, node, level):
        client = MqttClient(node, V3)
        data = connect("shed.up", will=("$SYS/broker/connection/shed.up/state", b"0", 1, True))
        client.send_raw(data.replace(b"MQTT\x04", b"MQTT" + bytes((level,))))
        return client

    def test_bridge_gets_no_echo_and_keeps_the_retain_flag(self):
        node = MqttNode()
        bridge = self.bridge(node, 0x84)
        self.assertEqual(bridge.receive(), [(CONNACK, 0, 0)])
        bridge.subscribe("#")
        self.assertEqual(bridge.publish("up", b"1"), [])
        node.connected("b").publish("down", b"2", retain=True)
        self.assertEqual(bridge.receive(), [Published("down", b"2", retain=True)])

    def test_unknown_bridge_level_is_rejected_so_that_the_bridge_can_fall_back(self):
        self.assertEqual(self.bridge(MqttNode(), CLIENT_ID_NOT_VALID).receive(), [(CONNACK, 0, 1)])


class FactoryPasswordTests(SynchronousTestCase):
    def node(self, has_credentials):
        node = MqttNode()
        anonymous = AnonymousAuthenticator(Anonymous(), True, (), (), has_credentials)

        def identify(hello, peer):
            identity = anonymous.authenticate(hello, peer)
            if identity is None:
                raise Unauthenticated("no authenticator accepts the client")
            return identity

        node.core.identify = identify
        return node

    def test_ignored_only_if_the_node_has_no_credentials(self):
        for has_credentials, code in ((False, 0), (True, 4)):
            client = self.node(has_credentials).client(user="DVES_USER", password=b"DVES_PASS")
            self.assertEqual(client.receive(), [(CONNACK, 0, code)])

    def test_scram_is_never_anonymous(self):
        properties = {codec.METHOD: "SCRAM-SHA-256", codec.DATA: b"n,,n=ann,r=abcdefgh"}
        (connack,) = self.node(False).client(level=V5, properties=properties).receive()
        self.assertGreaterEqual(connack[2], UNSPECIFIED_ERROR)

    def test_other_protocols_are_told_why(self):
        anonymous = AnonymousAuthenticator(Anonymous(), True, ())
        error = self.assertRaises(Declined, anonymous.authenticate, Hello(user="ann", password="x"), FakePeer())
        self.assertIn("a password was sent", str(error))


class FilterTests(SynchronousTestCase):
    PERMIT = Permit(subscribe=("home.**", "home.hall.*", "*.status", "$SYS"), publish=("**",))

    def test_hundreds_of_wildcard_filters(self):
        client = MqttNode().connected()
        client.subscribe(*[f"tele/plug{number}/+" for number in range(300)])
        self.assertEqual(client.publish("tele/plug299/power", b"1"), [Published("tele/plug299/power", b"1")])

    def test_restricted_user_gets_what_it_may_read(self):
        disk = FakeSessionStore()
        node = MqttNode(disk, core=Core(CONFIG, self.PERMIT))
        sender = node.connected("b")
        for topic in ("home/hall/temp", "secret/key"):
            sender.publish(topic, b"kept", retain=True)
        client = node.connected("a", clean=False)
        self.assertEqual([packet.topic for packet in client.subscribe("#")], ["home/hall/temp"])
        for topic in ("home/door", "secret/key", "pump/status", "pump/power"):
            sender.publish(topic, b"live")
        self.assertEqual([packet.topic for packet in client.receive()], ["home/door", "pump/status"])
        self.assertEqual(client.exchange(subscribe(9, "secret/a/#")), [(SUBACK, 9, UNSPECIFIED_ERROR)])

        restarted = MqttNode(disk, core=Core(CONFIG, self.PERMIT))
        client = restarted.connected("a", clean=False)
        self.assertEqual(client.exchange(unsubscribe(2, "#")), [(UNSUBACK, 2)])
        (session,) = restarted.core.hub.sessions.values()
        self.assertEqual(session.subscriptions, {})

    def test_overlapping_permissions_do_not_repeat_a_retained_message(self):
        node = MqttNode(core=Core(CONFIG, self.PERMIT))
        sender = node.connected("b")
        topics = ["home/door", "home/status", "pump/status"]
        for topic in topics:
            sender.publish(topic, b"kept", retain=True)
        self.assertEqual(sorted(packet.topic for packet in node.connected("a").subscribe("#")), topics)

    SEGMENTS = st.lists(st.sampled_from(("a", "b", "*")), max_size=3)
    PATTERNS = st.tuples(SEGMENTS, st.sampled_from(("a", "b", "*", "**"))).map(lambda p: ".".join([*p[0], p[1]]))

    @given(PATTERNS, PATTERNS, st.lists(st.sampled_from("ab"), min_size=1, max_size=5).map(".".join))
    def test_intersection_matches_what_both_patterns_match(self, one, other, name):
        common = intersect(one, other)
        both = names.matches(one, name) and names.matches(other, name)
        self.assertEqual(bool(common) and names.matches(common, name), both)


class ProtocolErrorTests(SynchronousTestCase):
    def test_empty_filters_and_undefined_reason_codes(self):
        packets = [subscribe(1, "", level=V5), unsubscribe(1, "", level=V5)]
        packets += [bytes((first, 3, 0, 1, code)) for first in (PUBACK, PUBREC) for code in (0x01, PACKET_ID_NOT_FOUND)]
        packets += [
            bytes((first, 3, 0, 1, code))
            for first in (PUBREL, PUBCOMP)
            for code in (NO_MATCHING_SUBSCRIBERS, UNSPECIFIED_ERROR)
        ]
        for packet in packets:
            client = MqttNode().connected(level=V5)
            (disconnect,) = client.exchange(packet)
            self.assertEqual((disconnect[:2], client.ended), ((DISCONNECT, PROTOCOL_ERROR), True), packet)


class WebSocketPathTests(SynchronousTestCase):
    def test_any_path_with_the_mqtt_subprotocol(self):
        offers = SubprotocolSelector(("relay", "websocket", "mqtt"), "/ws")
        self.assertEqual(offers.choose("/", ["mqtt"])[0].name, "mqtt")
        self.assertEqual(
            [offers.serves("/", offered) for offered in (["mqtt"], ["relay.json"], [])], [True, False, False]
        )
        self.assertFalse(SubprotocolSelector(("relay", "websocket"), "/ws").serves("/", ["mqtt"]))


class TraceTests(SynchronousTestCase):
    """Whatever is dropped or disconnected appears in the list of rejections and in the log."""

    def setUp(self):
        self.node = node = MqttNode(FakeSessionStore(), in_flight_max=1, waiting_max=2)
        self.rejections = RejectionLog(node.core.hub.unix_time, 100, node.core.clock)
        node.core.hub.on_refused = self.rejections.request
        node.core.gate.on_closed = self.rejections.connection
        node.door.listener_context.on_dropped = self.rejections.message

    def assert_traced(self, action, error, words):
        self.node.core.clock.advance(LOG_PERIOD_S)
        with capturedLogs() as events:
            action()
            self.node.turn()
        self.assertTrue([row for row in self.rejections if row.error == error and words in row.text])
        self.assertTrue([event for event in events if words in formatEvent(event)])

    def test_publications_that_mqtt_3_cannot_reject(self):
        client = self.node.connected(user="ann")
        self.assert_traced(lambda: client.publish("я" * 148, b"x", 1), "bad_name", "255")
        client = self.node.connected(user="ann")
        self.assert_traced(lambda: client.publish("$things/a", b"x", 0), "denied", "reserved")
        row = next(iter(self.rejections))
        self.assertEqual((row.name, row.user, row.address, row.kind), ("$things/a", "ann", "192.0.2.7", "publish"))

    def test_invalid_filter(self):
        client = self.node.connected()
        self.assert_traced(lambda: client.exchange(subscribe(1, "a/#/b")), "bad_name", "last level")

    def test_message_that_is_too_large_for_the_client(self):
        client = self.node.connected(level=V5, properties={codec.PACKET_MAX: 100})
        client.subscribe("t", options=1)
        sender = self.node.connected("b")
        for qos in (0, 1):
            self.assert_traced(lambda qos=qos: sender.publish("t", bytes(200), qos), "limit", "at most 100 bytes")

    def test_slow_consumer(self):
        self.node.connected().subscribe("t", options=1)
        sender = self.node.connected("b")
        self.assert_traced(lambda: [sender.publish("t", b"x", 1) for _ in range(4)], "slow_consumer", "waiting_max")

    def test_full_persistent_session(self):
        client = self.node.connected(clean=False)
        client.subscribe("t", options=1)
        client.lose()
        eve = self.node.core.connect("eve")
        flood = lambda: [eve.send(kinds.PUBLISH, "t", bytes(900_000)) for _ in range(12)]  # noqa: E731
        self.assert_traced(flood, "full", "session_bytes_max")

    def warnings_of_publishing(self, level, topic):
        client = self.node.connected(level=level)
        with capturedLogs() as events:
            for _ in range(3):
                client.publish(topic, qos=2)
        return [formatEvent(event) for event in events if event["log_level"] == LogLevel.warn]

    def test_acknowledged_drop_is_one_warning_and_one_rejection(self):
        (warning,) = self.warnings_of_publishing(V3, "$things")
        self.assertIn("acknowledged and dropped", warning)
        self.assertEqual([row.count for row in self.rejections], [3])

    def test_acknowledged_drop_by_the_core_is_a_warning(self):
        self.node.core.permit = Permit(publish=("other",))
        (warning,) = self.warnings_of_publishing(V3, "t")
        self.assertIn("acknowledged and dropped", warning)

    def test_failure_that_the_client_is_told_of_is_no_warning(self):
        self.assertEqual(self.warnings_of_publishing(V5, "$things"), [])

    def test_publication_without_subscribers_is_no_warning(self):
        self.assertEqual(self.warnings_of_publishing(V3, "t"), [])

    def test_warnings_of_other_adapters(self):
        self.assert_traced(lambda: self.node.door.listener_context.warn("x", "due: no route"), "protocol", "no route")

    def test_log_is_rate_limited(self):
        client = self.node.connected()
        with capturedLogs() as events:
            for number in range(50):
                client.publish(f"$things/{number}")
        self.assertEqual(len(events), 1)
