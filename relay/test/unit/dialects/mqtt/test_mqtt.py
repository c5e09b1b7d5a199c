"""Tests for publishing and subscribing with MQTT 3.1.1 and 5, in channels shared with other protocols."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Limits as CoreLimits
from relay.config import Slow
from relay.config.auth import Permit
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.core.system_topics import NAME as SYSTEM
from relay.core.system_topics import SystemTopics
from relay.dialects.mqtt import codec as wire
from relay.test.support.fixtures.listener import MASK, request_head
from relay.test.support.fixtures.mqtt import V3, V5, MqttNode, Published, ack, connect, publish, subscribe, unsubscribe
from relay.test.support.samples.mqtt_codes import (
    CONNACK,
    DISCONNECT,
    DISCONNECT_PACKET,
    NO_MATCHING_SUBSCRIBERS,
    NOT_AUTHORIZED,
    PACKET_ID_NOT_FOUND,
    PACKET_TOO_LARGE,
    PROTOCOL_ERROR,
    PUBACK,
    PUBCOMP,
    PUBREC,
    PUBREL,
    SUBACK,
    SUBSCRIBE,
    TOPIC_ALIAS_INVALID,
    TOPIC_FILTER_INVALID,
    TOPIC_NAME_INVALID,
    UNSPECIFIED_ERROR,
    UNSUBACK,
)
from relay.wire import kinds
from relay.wire.websocket import BINARY, TEXT, WebSocketMachine, client_frame


class PublishingTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = MqttNode()

    def test_wildcards_match_whole_levels(self) -> None:
        """``#`` also matches its parent level. No wildcard matches a topic that starts with ``$``."""
        client = self.node.connected("a")
        publisher = self.node.connected("b")
        topics = ("a", "a/b", "a/b/c", "/a", "a/", "x.y/z*", "%24x")
        for filter_, expected in (
            ("a", ("a",)),
            ("a/#", ("a", "a/b", "a/b/c", "a/")),
            ("+", ("a", "%24x")),
            ("+/+", ("a/b", "/a", "a/", "x.y/z*")),
            ("#", topics),
            ("a/+/c", ("a/b/c",)),
            ("/+", ("/a",)),
            ("+/#", topics),
            ("x.y/z*", ("x.y/z*",)),
        ):
            client.subscribe(filter_)
            for topic in topics:
                publisher.publish(topic, b"1")
            self.assertEqual([packet.topic for packet in client.receive()], list(expected), filter_)
            self.assertEqual(client.exchange(unsubscribe(9, filter_)), [(UNSUBACK, 9)])
        publisher.publish("a")
        self.assertEqual(client.receive(), [])

        self.node.core.connect("eve").send(kinds.PUBLISH, "%24hidden", b"1")
        client.subscribe("#")
        self.node.core.connect("eve").send(kinds.PUBLISH, "%24hidden", b"1")
        self.assertEqual(client.receive(), [])

    def test_bad_filters_are_refused_individually(self) -> None:
        bad = ("a#", "a/#/b", "+a", "$share//x", "$share/g", "$share/+/x", "n" * 300, "/" * 64)
        for level, code in ((V3, UNSPECIFIED_ERROR), (V5, TOPIC_FILTER_INVALID)):
            client = self.node.connected("a", level)
            packets = client.exchange(subscribe(5, "ok", *bad, level=level))
            self.assertEqual(packets, [(SUBACK, 5, 0, *[code] * len(bad))])

    def test_delivery_uses_lower_qos(self) -> None:
        for level in (V3, V5):
            receiver = self.node.connected("a", level)
            sender = self.node.connected("b", level)
            for granted in (0, 1, 2):
                receiver.subscribe("t", options=granted)
                for qos, answers in ((0, []), (1, [PUBACK]), (2, [PUBREC])):
                    packets = sender.publish("t", b"%d" % qos, qos)
                    self.assertEqual(
                        [packet_type[:3] for packet_type in packets],
                        [(packet_type, sender.id, 0) for packet_type in answers],
                    )
                    if qos == 2:
                        self.assertEqual(sender.exchange(ack(PUBREL, sender.id)), [(PUBCOMP, sender.id, 0)])
                    (delivery,) = receiver.receive()
                    self.assertEqual(
                        (delivery.payload, delivery.qos, delivery.again), (b"%d" % qos, min(qos, granted), False)
                    )
                    if delivery.qos == 1:
                        self.assertEqual(receiver.exchange(ack(PUBACK, delivery.id)), [])
                    elif delivery.qos == 2:
                        self.assertEqual(receiver.exchange(ack(PUBREC, delivery.id)), [(PUBREL, delivery.id, 0)])
                        self.assertEqual(receiver.exchange(ack(PUBCOMP, delivery.id)), [])

    def test_qos2_duplicate_is_not_delivered(self) -> None:
        receiver = self.node.connected("a")
        sender = self.node.connected("b", V5)
        receiver.subscribe("t")
        one = publish("t", b"x", 2, 7, level=V5)
        self.assertEqual(sender.exchange(one, publish("t", b"y", 2, 7, again=True, level=V5)), [(PUBREC, 7, 0)] * 2)
        self.assertEqual([packet.payload for packet in receiver.receive()], [b"x"])

        self.assertEqual(
            sender.exchange(ack(PUBREL, 7), ack(PUBREL, 7)), [(PUBCOMP, 7, 0), (PUBCOMP, 7, PACKET_ID_NOT_FOUND)]
        )
        sender.send_raw(one)
        self.assertEqual([packet.payload for packet in receiver.receive()], [b"x"])

    def test_mqtt5_reports_no_subscribers(self) -> None:
        self.assertEqual(self.node.connected("a", V5).publish("t", b"x", 1), [(PUBACK, 1, NO_MATCHING_SUBSCRIBERS)])
        self.assertEqual(self.node.connected("a", V3).publish("t", b"x", 1), [(PUBACK, 1, 0)])

    def test_denied_publish_gets_reason_code(self) -> None:
        """MQTT 3.1.1 has no reason codes, so it gets a plain acknowledgement."""
        permit = Permit(publish=("mine.**",), subscribe=("mine.**",))
        self.node.core.identify = lambda hello, peer: Identity("", "default", permissions_for(permit, ""), "test")
        for level, code in ((V5, NOT_AUTHORIZED), (V3, 0)):
            client = self.node.connected("a", level)
            for topic in ("theirs", "$SYS/x"):
                self.assertEqual(client.publish(topic, b"x", 1), [(PUBACK, client.id, code)])
                self.assertEqual(client.publish(topic, b"x"), [])
            denied = NOT_AUTHORIZED if level == V5 else UNSPECIFIED_ERROR
            packets = client.exchange(subscribe(9, "mine/#", "theirs", "mine/+", level=level))
            self.assertEqual(packets, [(SUBACK, 9, 0, denied, 0)])

    def test_overlapping_subscriptions_deliver_once(self) -> None:
        """The one delivery has the highest QoS and all subscription identifiers."""
        client = self.node.connected("a", V5)
        client.subscribe("t/+", options=1, number=300)
        client.subscribe("t/#", options=2, number=2)
        client.subscribe("t/a", options=0)
        self.node.connected("b", V5).publish("t/a", b"x", 2)
        (delivery,) = client.receive()
        self.assertEqual((delivery.qos, delivery.properties), (2, {wire.SUBSCRIPTION: [2, 300]}))

    def test_no_local_skips_own_publications(self) -> None:
        client = self.node.connected("a", V5)
        client.subscribe("t", options=4, number=1)
        other = self.node.connected("b", V5)
        other.publish("t", b"theirs")
        self.assertEqual([packet.payload for packet in client.publish("t", b"mine")], [b"theirs"])

        client.subscribe("#", number=2)
        (delivery,) = client.publish("t", b"mine")
        self.assertEqual(delivery.properties, {wire.SUBSCRIPTION: [2]})

    def test_packets_may_span_websocket_messages(self) -> None:
        web = self.node.door.connect()
        web.feed(request_head("/mqtt", "mqtt"))
        self.assertIn(b"101", web.take())
        data = connect("a") + subscribe(1, "t") + publish("t", b"hi")
        for at in range(0, len(data), 5):
            web.feed(client_frame(BINARY, data[at : at + 5], MASK))
        self.node.turn()
        packets = WebSocketMachine(False, 1000).receive(web.take())
        self.assertEqual([payload for _, payload in packets], [b"\x20\2\0\0", b"\x90\3\0\1\0", publish("t", b"hi")])

        web.feed(client_frame(TEXT, b"\xc0\0"[1:], MASK))
        self.assertTrue(web.ended)

    def test_qos0_event_is_encoded_once(self) -> None:
        plain = self.node.connected("a")
        other = self.node.connected("b")
        new = self.node.connected("c", V5)
        web = self.node.door.connect()
        web.feed(request_head("/mqtt", "mqtt") + client_frame(BINARY, connect("d") + subscribe(1, "t"), MASK))
        for subscriber in (plain, other, new):
            subscriber.subscribe("t")
        sender = self.node.connected("s")
        self.node.door.turn()
        web.take()

        for number in range(3):
            for payload in (b"1", b"2" * 200):
                sender.publish("t", payload, number and 1)
                for subscriber in (plain, other, new):
                    self.assertEqual(subscriber.receive(), [Published("t", payload)])
                self.node.door.turn()
                ((_, data),) = WebSocketMachine(False, 1000).receive(web.take())
                self.assertEqual(data, publish("t", payload))

        new.subscribe("t", number=7)
        plain.send_raw(unsubscribe(5, "t"))
        sender.publish("t", b"x")
        packets = [subscriber.receive()[-1] for subscriber in (plain, other, new)]
        self.assertEqual(packets, [(UNSUBACK, 5), Published("t", b"x"), Published("t", b"x", properties={11: [7]})])

    def test_trace_context_properties_become_fields(self) -> None:
        parent, other = (f"00-{digit * 32}-{digit * 16}-00" for digit in "12")
        sender = self.node.connected("s", V5)
        receiver = self.node.connected("r", V5)
        receiver.subscribe("t")
        ann = self.node.core.connect("ann")
        ann.send(kinds.SUBSCRIBE, "t")
        ann.receive()

        pairs = [("a", "1"), ("traceparent", parent), ("tracestate", "b=2")]
        sender.publish("t", b"x", properties={wire.USER_PROPERTY: pairs})
        (delivery,) = receiver.receive()
        (event,) = ann.receive(kinds.EVENT)
        self.assertEqual(delivery.properties, {wire.USER_PROPERTY: pairs})
        self.assertEqual((event.get(kinds.TRACEPARENT), event.get(kinds.TRACESTATE)), (parent, "b=2"))

        ann.send(kinds.PUBLISH, "t", b"x", traceparent=other, metadata={"traceparent": parent, "a": "1"})
        ann.send(kinds.PUBLISH, "t", b"x", traceparent=other)
        first, second = receiver.receive()
        self.assertEqual(first.properties, {wire.USER_PROPERTY: [("traceparent", other), ("a", "1")]})
        self.assertEqual(second.properties, {wire.USER_PROPERTY: [("traceparent", other)]})

        ann.receive()
        sender.publish("t", b"x", properties={wire.USER_PROPERTY: [("traceparent", "x")]})
        (event,) = ann.receive(kinds.EVENT)
        self.assertEqual((event.get(kinds.TRACEPARENT), event.get(kinds.METADATA)), (None, {"traceparent": "x"}))

    def test_publish_properties_arrive_unchanged(self) -> None:
        new = self.node.connected("a", V5)
        old = self.node.connected("b")
        sender = self.node.connected("c", V5)
        for subscriber in (new, old):
            subscriber.subscribe("t", options=1)
        for properties in (
            {wire.PAYLOAD_FORMAT: 1, wire.CONTENT_TYPE: "a/b", wire.RESPONSE_TOPIC: "r/1", wire.CORRELATION: b"\0\xff"},
            {wire.USER_PROPERTY: [("b", "1"), ("a", "2")]},
            {wire.USER_PROPERTY: [("b", "1"), ("a", "2"), ("b", "3"), ("relay.x", "")]},
            {wire.EXPIRY: 60},
            {wire.PAYLOAD_FORMAT: 0},
        ):
            sender.publish("t", b"x", properties=properties)
            (delivery,) = new.receive()
            (plain,) = old.receive()
            self.assertEqual((delivery.properties, plain.payload), (properties, b"x"))

    def test_response_topics_are_private(self) -> None:
        client = self.node.connected("a", V5, properties={wire.REQUEST_RESPONSE_INFO: 1})
        topic = client.welcome[3][wire.RESPONSE_INFO]
        client.subscribe(f"{topic}#")

        other = self.node.connected("b", V5)
        self.assertNotIn(wire.RESPONSE_INFO, other.welcome[3])
        for text, code in (
            (f"{topic}#", NOT_AUTHORIZED),
            ("$answer/#", NOT_AUTHORIZED),
            ("$answer/+/x", NOT_AUTHORIZED),
            ("#", 0),
        ):
            self.assertEqual(other.exchange(subscribe(1, text, level=V5)), [(SUBACK, 1, code)])
        self.assertEqual(other.publish(f"{topic}x", b"42"), [])
        self.assertEqual(client.receive(), [Published(f"{topic}x", b"42")])

    def test_publish_with_response_topic_calls_procedure(self) -> None:
        node = MqttNode(procedures=("com.**",))
        provider = node.core.connect("eve")
        client = node.connected("a", V5)
        other = node.connected("b", V5)
        provider.send(kinds.REGISTER, "com.sum", seq=1)
        provider.receive()
        for subscriber in (client, other):
            subscriber.subscribe("me/#", options=1, number=4)

        call_properties = {wire.RESPONSE_TOPIC: "me/answers", wire.CORRELATION: b"7"}
        for qos, acks in ((0, []), (1, [(PUBACK, 2, 0)]), (2, [(PUBREC, 3, 0)])):
            self.assertEqual(client.publish("com/sum", b"[1, 2]", qos, properties=call_properties), acks)
            (call,) = provider.receive(kinds.PULL)
            self.assertEqual((call.name, call.body, call.codec), ("com.sum", b"[1, 2]", kinds.JSON))
            provider.send(kinds.REPLY, "", b"3", seq=call.seq)
            (delivery,) = client.receive()
            self.assertEqual((delivery.topic, delivery.payload, delivery.qos), ("me/answers", b"3", 0))
            self.assertEqual(delivery.properties, {wire.CORRELATION: b"7", wire.SUBSCRIPTION: [4]})

        (delivery,) = client.publish("com/none", b"", properties=call_properties)
        self.assertEqual(
            (delivery.topic, delivery.properties[wire.USER_PROPERTY]), ("me/answers", [("error", "no_provider")])
        )

        client.publish("com/sum", b"just a message")
        client.publish("other", b"", properties=call_properties)
        self.assertEqual((provider.receive(kinds.PULL), other.receive()), ([], []))

    def test_topic_aliases_are_per_connection(self) -> None:
        receiver = self.node.connected("a")
        sender = self.node.connected("b", V5)
        receiver.subscribe("#")
        for topic, alias in (("one", 1), ("two", 100), ("", 1), ("three", 1), ("", 1)):
            sender.publish(topic, properties={wire.ALIAS: alias})
        self.assertEqual([packet.topic for packet in receiver.receive()], ["one", "two", "one", "three", "three"])

        for topic, alias, code in (
            ("", 2, PROTOCOL_ERROR),
            ("x", 101, TOPIC_ALIAS_INVALID),
            ("x", 0, TOPIC_ALIAS_INVALID),
        ):
            sender = self.node.connected("b", V5)
            ((_, reason, _),) = sender.publish(topic, properties={wire.ALIAS: alias})
            self.assertEqual((reason, sender.ended), (code, True))

    def test_receive_maximum_limits_messages_in_flight(self) -> None:
        """PUBREC does not free a slot, and QoS 0 needs none."""
        client = self.node.connected("a", V5, properties={wire.RECEIVE_MAX: 2})
        client.subscribe("t", options=2)
        sender = self.node.connected("b")
        for number in range(4):
            sender.publish("t", b"%d" % number, 2)
        first, second = client.receive()
        self.assertEqual(client.exchange(ack(PUBREC, first.id)), [(PUBREL, first.id, 0)])

        sender.publish("t", b"quick")
        self.assertEqual([packet.payload for packet in client.receive()], [b"quick"])

        (third,) = client.exchange(ack(PUBCOMP, first.id))
        self.assertEqual(third.payload, b"2")

        # A rejection by the client also frees the slot.
        (fourth,) = client.exchange(b"\x50\x03" + second.id.to_bytes(2) + b"\x80")
        self.assertEqual(fourth.payload, b"3")

    def test_slow_reader_drops_qos0_or_is_disconnected(self) -> None:
        self.node.door.listener_context.slow = Slow(burst_bytes_max=Slow().queue_bytes_max)
        sender = self.node.connected("b")
        for qos, ended in ((0, ""), (1, "half")):
            client = self.node.connected("a", clean=False)
            client.subscribe("t", options=qos)
            client.transport.protocol.peer.outbox.pauseProducing()
            for number in range(12):
                sender.publish("t", bytes((number,)) * 200_000, qos)
            self.node.core.pass_time(0.1)
            client.transport.protocol.peer.outbox.resumeProducing()  # A connection closes after its backlog.
            self.assertEqual(client.transport.ended, ended)

        client = self.node.connected("c")
        client.subscribe("t")
        outbox = client.transport.protocol.peer.outbox
        for number in range(12):
            sender.publish("t", bytes((number,)) * 200_000)
            if number == 2:
                client.receive()
                outbox.pauseProducing()
        outbox.resumeProducing()
        self.assertEqual([packet.payload[0] for packet in client.receive()], [7, 8, 9, 10, 11])

    def test_too_many_queued_messages_disconnect_client(self) -> None:
        self.node = MqttNode(waiting_max=3, in_flight_max=2)
        client = self.node.connected("a", clean=False)
        client.subscribe("t", options=1)
        sender = self.node.connected("b")
        for number in range(6):
            sender.publish("t", b"%d" % number, 1)
        self.node.core.pass_time(0.1)
        self.assertTrue(client.ended)

        client.lose()
        welcome, *packets = self.node.client("a", clean=False).receive()
        self.assertEqual((welcome, [packet.payload for packet in packets]), ((CONNACK, 1, 0), [b"0", b"1"]))

    def test_too_many_queued_bytes_disconnect_client(self) -> None:
        self.node = MqttNode(waiting_bytes_max=10, in_flight_max=1)
        client = self.node.connected("a")
        client.subscribe("t", options=1)
        sender = self.node.connected("b")
        for ended in (False, False, True):
            sender.publish("t", b"123456", 1)
            self.node.core.pass_time(0.1)
            self.assertEqual(bool(client.ended), ended)

    def test_system_topics_count_as_separate_subscriptions(self) -> None:
        """The core sees them as one subscription, so the adapter has to count them."""
        self.node.core.hub.system_channels["$SYS"] = lambda session, expected: None
        self.node.door.listener_context.limits = CoreLimits(subscriptions_max=2)
        client = self.node.connected("a")
        for topic, code in (("$SYS/a", 0), ("$SYS/b", 0), ("$SYS/c", UNSPECIFIED_ERROR), ("$SYS/a", 0)):
            client.send_raw(wire.packet(SUBSCRIBE, b"\0\7", wire.text(topic), b"\0"))
            self.assertIn((SUBACK, 7, code), client.receive(), topic)

    def test_message_over_client_limit_is_skipped(self) -> None:
        client = self.node.connected("a", V5, properties={wire.PACKET_MAX: 60})
        client.subscribe("t/#", options=1)
        sender = self.node.connected("b")
        for qos in (0, 1, 2):
            sender.publish("t/a", b"x" * 80, qos)
            sender.publish("t/a", b"x" * 30, qos)
        self.assertEqual([len(packet.payload) for packet in client.receive()], [30, 30, 30])

        too_large = self.node.connected("c", V5)
        too_large.send_raw(b"\x30\xff\xff\x7f")
        self.assertEqual(too_large.receive()[0][:2], (DISCONNECT, PACKET_TOO_LARGE))

    def test_channels_are_shared_with_native_clients(self) -> None:
        client = self.node.connected("a")
        native = self.node.core.connect("eve")
        client.subscribe("home/+/temp", options=1)
        native.send(kinds.SUBSCRIBE, "home.**")
        native.receive()
        payloads = {b"21.5": kinds.TEXT, b'{"a": 1}': kinds.JSON, b"\xff": kinds.RAW, b"{x": kinds.TEXT}
        for payload, codec in payloads.items():
            client.publish("home/a.b/temp", payload)
            (event,) = native.receive(kinds.EVENT)
            self.assertEqual((event.name, event.body, event.codec), ("home.a%2Eb.temp", payload, codec))

        sensor = self.node.connected("s", V5)
        for properties, codec in (
            ({wire.EXPIRY: 9}, kinds.JSON),
            ({wire.USER_PROPERTY: [("a", "b")]}, kinds.JSON),
            ({wire.CONTENT_TYPE: "text/plain"}, kinds.TEXT),
            ({wire.CONTENT_TYPE: "application/json; charset=utf-8"}, kinds.JSON),
        ):
            sensor.publish("home/a/temp", b'{"a": 1}', properties=properties)
            self.assertEqual([packet.codec for packet in native.receive(kinds.EVENT)], [codec], properties)

        client.receive()
        native.send(kinds.PUBLISH, "home.x.temp", b"7")
        (delivery,) = client.receive()
        self.assertEqual((delivery.topic, delivery.payload, delivery.qos), ("home/x/temp", b"7", 1))


class WillTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = MqttNode()
        self.witness = self.node.connected("w", V5)
        self.witness.subscribe("gone", options=2)

    def test_will_is_published_only_on_abnormal_close(self) -> None:
        will = ("gone", b"a", 1, False)
        for level, leaving, expected in (
            (V3, b"", 1),
            (V5, b"", 1),
            (V3, DISCONNECT_PACKET, 0),
            (V5, DISCONNECT_PACKET, 0),
            (V5, b"\xe0\x01\x04", 1),
            (V5, b"\xff\0", 1),
            (V3, connect("a"), 1),
        ):
            client = self.node.connected("a", level, will=will)
            if leaving:
                client.send_raw(leaving)
            client.lose()
            packets = self.witness.receive()
            self.assertEqual(
                [(packet.payload, packet.qos) for packet in packets], [(b"a", 1)] * expected, (level, leaving)
            )

        self.node.connected("a", will=will)
        self.node.connected("a")
        self.assertEqual(len(self.witness.receive()), 1)

    def test_will_is_punctual_after_a_rest(self) -> None:
        lifetimes = {"properties": {wire.SESSION_EXPIRY: 30}, "will_properties": {wire.WILL_DELAY: 1}}
        client = self.node.connected("a", V5, clean=False, will=("gone", b"a", 0, False), **lifetimes)
        self.node.core.pass_time(61)
        client.lose()
        self.node.core.pass_time(0.9)
        self.assertEqual(self.witness.receive(), [])
        self.node.core.pass_time(0.2)
        self.assertEqual(len(self.witness.receive()), 1)

    def test_will_delay_is_capped_by_session_expiry(self) -> None:
        more = {"properties": {wire.SESSION_EXPIRY: 30}, "clean": False, "will": ("gone", b"a", 0, False)}
        for delay_s, away_s, expected in ((10, 9, 0), (10, 11, 1), (100, 29, 0), (100, 31, 1)):
            client = self.node.connected("a", V5, will_properties={wire.WILL_DELAY: delay_s}, **more)
            client.lose()
            self.assertEqual(self.witness.receive(), [])
            self.node.core.pass_time(away_s)
            self.assertEqual(len(self.witness.receive()), expected, (delay_s, away_s))
            self.node.connected("a", V5).send_raw(DISCONNECT_PACKET)
            self.witness.receive()

    def test_invalid_will_is_refused_at_connect(self) -> None:
        permit = Permit(publish=("mine.**",))
        self.node.core.identify = lambda hello, peer: Identity("", "default", permissions_for(permit, ""), "test")
        for level, code in ((V3, 5), (V5, NOT_AUTHORIZED)):
            self.assertEqual(
                self.node.client("a", level, will=("x", b"", 0, False)).receive()[0][:3], (CONNACK, 0, code)
            )
            self.node.connected("a", level, will=("mine/x", b"", 0, False))
        self.assertEqual(
            self.node.client("a", V5, will=("$SYS/x", b"", 0, False)).receive()[0][:3], (CONNACK, 0, NOT_AUTHORIZED)
        )
        self.assertEqual(
            self.node.client("a", V5, will=("n" * 300, b"", 0, False)).receive()[0][:3],
            (CONNACK, 0, TOPIC_NAME_INVALID),
        )


class LastValueTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = MqttNode()
        self.sender = self.node.connected("s", V5)
        self.client = self.node.connected("a", V5)

    def test_retained_message_reaches_new_subscribers(self) -> None:
        self.sender.publish("home/a", b"old", retain=True)
        self.sender.publish("home/a", b"new", 2, retain=True, properties={wire.CONTENT_TYPE: "x"})
        self.sender.publish("home/a", b"passing", 1)
        self.sender.publish("home/b/c", b"b", retain=True)
        for filter_, expected in (("home/a", [b"new"]), ("home/#", [b"new", b"b"]), ("+/a", [b"new"]), ("x/#", [])):
            packets = self.client.subscribe(filter_, options=1, number=3)
            self.assertEqual(sorted(packet.payload for packet in packets), sorted(expected), filter_)
            for packet in packets:
                self.assertEqual((packet.retain, packet.qos), (True, min(1, packet.payload == b"new")))
                more = {wire.CONTENT_TYPE: "x"} if packet.payload == b"new" else {}
                self.assertEqual(packet.properties, {wire.SUBSCRIPTION: [3], **more})
                if packet.qos:
                    self.client.send_raw(ack(PUBACK, packet.id))
            self.client.exchange(unsubscribe(9, filter_, level=V5))

    def test_empty_payload_clears_retained_message(self) -> None:
        self.sender.publish("t", b"x", retain=True)
        self.client.subscribe("t")
        self.sender.publish("t", b"", retain=True)
        self.assertEqual([(packet.payload, packet.retain) for packet in self.client.receive()], [(b"", False)])
        self.assertEqual(self.node.connected("b").subscribe("t"), [])

    def test_retain_handling_option_is_honoured(self) -> None:
        self.sender.publish("t", b"x", retain=True)
        for handling, counts in ((0, (1, 1)), (1, (1, 0)), (2, (0, 0))):
            received_counts = tuple(len(self.client.subscribe("t", options=handling << 4)) for _ in counts)
            self.assertEqual(received_counts, counts, handling)
            self.client.exchange(unsubscribe(9, "t", level=V5))
        self.assertEqual(self.client.subscribe("$share/g/t"), [])

    def test_retain_as_published_is_honoured(self) -> None:
        self.client.subscribe("t")
        other = self.node.connected("b", V5)
        other.subscribe("t", options=8)
        for retain in (True, False):
            self.sender.publish("t", b"x", retain=retain)
            self.assertEqual([subscriber.receive()[0].retain for subscriber in (self.client, other)], [False, retain])

    def test_resume_does_not_resend_retained_messages(self) -> None:
        self.sender.publish("t", b"x", retain=True)
        lasting = self.node.connected("l", clean=False)
        self.assertEqual(len(lasting.subscribe("t")), 1)
        lasting.lose()
        self.assertEqual(self.node.client("l", clean=False).receive(), [(CONNACK, 1, 0)])

    def test_will_can_be_retained(self) -> None:
        self.node.connected("w", will=("gone", b"bye", 1, True)).lose()
        self.assertEqual([packet.payload for packet in self.client.subscribe("gone")], [b"bye"])


class SharedSubscriptionTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = MqttNode()

    def test_shared_subscription_delivers_round_robin(self) -> None:
        one = self.node.connected("1")
        two = self.node.connected("2", V5)
        plain = self.node.connected("3")
        one.subscribe("$share/g/t/#", options=1)
        two.subscribe("$share/g/t/#", options=0, number=5)
        plain.subscribe("t/#")
        sender = self.node.connected("s")
        for number in range(6):
            sender.publish("t/x", b"%d" % number, 1)

        shares = [one.receive(), two.receive()]
        self.assertEqual([len(share) for share in shares], [3, 3])
        self.assertEqual([{packet.qos for packet in share} for share in shares], [{1}, {0}])
        self.assertEqual(shares[1][0].properties, {wire.SUBSCRIPTION: [5]})
        self.assertEqual(sorted(int(packet.payload) for share in shares for packet in share), list(range(6)))
        self.assertEqual(len(plain.receive()), 6)

        one.exchange(unsubscribe(9, "$share/g/t/#"))
        sender.publish("t/x", b"x")
        self.assertEqual((len(one.receive()), len(two.receive())), (0, 1))

    def test_leaving_members_messages_go_to_others(self) -> None:
        """A QoS 2 message that is already in flight is not redelivered."""
        one = self.node.connected("1", V5, properties={wire.RECEIVE_MAX: 2})
        two = self.node.connected("2")
        sender = self.node.connected("s")
        one.subscribe("$share/g/t", options=2)
        for number, qos in enumerate((1, 2, 1, 1)):
            sender.publish("t", b"%d" % number, qos)
        self.assertEqual([packet.payload for packet in one.receive()], [b"0", b"1"])

        two.subscribe("$share/g/t", options=1)
        for number in (4, 5):
            sender.publish("t", b"%d" % number, 1)
        self.assertEqual([packet.payload for packet in two.receive()], [b"4", b"5"])

        one.lose()
        packets = [(packet.payload, packet.again) for packet in two.receive()]
        self.assertEqual(packets, [(b"0", False), (b"2", False), (b"3", False)])

    def test_no_local_is_protocol_error(self) -> None:
        client = self.node.connected("a", V5)
        self.assertEqual(
            client.exchange(subscribe(1, "$share/g/t", options=4, level=V5))[0][:2], (DISCONNECT, PROTOCOL_ERROR)
        )


class SystemTopicTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = MqttNode()
        hub = self.node.core.hub
        hub.system_channels[SYSTEM] = SystemTopics(hub, lambda: "1.2", {"heap/current": lambda: 5000}).subscribe

    def test_statistics_are_published_periodically(self) -> None:
        self.node.core.identify = lambda hello, peer: Identity(
            "", "default", permissions_for(Permit(subscribe=("$SYS.**",)), ""), "test"
        )
        client = self.node.connected("a")
        values = client.subscribe("$SYS/broker/uptime", "$SYS/broker/clients/+")
        statistics = {packet.topic: (packet.payload, packet.retain) for packet in values}
        self.assertEqual(statistics["$SYS/broker/uptime"], (b"0 seconds", True))
        self.assertEqual(statistics["$SYS/broker/clients/connected"], (b"1", True))
        self.assertEqual({topic.split("/")[2] for topic in statistics}, {"uptime", "clients"})

        self.node.core.pass_time(10.2)
        self.assertIn(Published("$SYS/broker/uptime", b"10 seconds"), client.receive())

        topics = {packet.topic for packet in client.subscribe("$SYS/#")}
        self.assertLessEqual(
            {
                f"$SYS/broker/{topic}"
                for topic in (
                    "version",
                    "messages/received",
                    "load/messages/sent/5min",
                    "heap/current",
                )
            },
            topics,
        )

        client.exchange(unsubscribe(9, "$SYS/#", "$SYS/broker/uptime", "$SYS/broker/clients/+"))
        self.node.core.pass_time(20)
        self.assertEqual(client.receive(), [])

    def test_remote_clients_need_explicit_permission(self) -> None:
        self.assertEqual(
            self.node.connected("a", V5).exchange(subscribe(1, "$SYS/#", level=V5)), [(SUBACK, 1, NOT_AUTHORIZED)]
        )
