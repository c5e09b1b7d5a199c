"""Tests that the MQTT parser round-trips packets in any chunking, and that bad input affects only its connection."""

from __future__ import annotations

import random
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.config.mqtt import Mqtt
from relay.dialects.mqtt import codec, packets
from relay.dialects.mqtt.codec import Reader
from relay.dialects.mqtt.codes import MqttProtocolError
from relay.dialects.mqtt.framing import PacketFramer
from relay.dialects.mqtt.inbound import InboundPublishes
from relay.dialects.mqtt.packets import Packet
from relay.dialects.mqtt.session_state import MqttSessionState
from relay.test.campaigns import mqtt_garbage
from relay.test.support.fixtures.mqtt import V3, V5, MqttClient, MqttNode, Published, connect, publish
from relay.test.support.samples.mqtt_codes import DISCONNECT, MALFORMED_PACKET, PROTOCOL_ERROR
from relay.test.support.strategies import runs

U16 = st.integers(1, 65_535)
TEXTS = st.text(st.characters(codec="utf-8", exclude_characters="\0"), max_size=8)
TOPICS = st.text(st.characters(codec="utf-8", exclude_characters="\0+#"), min_size=1, max_size=8)
LEVELS = st.sampled_from((V3, V5))
PROPERTIES = st.fixed_dictionaries(
    {},
    optional={
        codec.PAYLOAD_FORMAT: st.integers(0, 1),
        codec.EXPIRY: st.integers(0, 2**32 - 1),
        codec.CONTENT_TYPE: TEXTS,
        codec.RESPONSE_TOPIC: TOPICS,
        codec.CORRELATION: st.binary(max_size=300),
        codec.ALIAS: U16,
        codec.USER_PROPERTY: st.lists(st.tuples(TEXTS, TEXTS), min_size=1, max_size=3),
    },
)


class NullOutput:
    gate: Any = None
    session: Any = None

    def write(self, head: bytes, body: bytes = b"", key: str | None = None, flags: int = 0) -> None:
        pass

    def ping(self) -> None:
        pass

    def changed(self) -> None:
        pass

    def answered(self, answer: object) -> bool:
        return False

    def overflow(self) -> None:
        pass

    def disconnect(self, reason: int, text: str) -> None:
        pass

    def lost(self, reason: str, name: str = "") -> None:
        pass

    def rejected(self, error: Exception, kind: int, name: str = "") -> None:
        pass


def parse_packets(data: bytes, level: int, step: int = 0, bytes_max: int = 10_000) -> list[Packet]:
    """Parse ``data``, fed in chunks of ``step`` bytes."""
    frames = PacketFramer()
    parsed = []
    step = step or len(data) or 1
    for at in range(0, len(data), step):
        frames.feed(data[at : at + step])
        while (bounds := frames.next(bytes_max)) is not None:
            first, start, end = bounds
            parsed.append(packets.read(first, Reader(frames.data, start, end), level))
    return parsed


class ParsingTests(SynchronousTestCase):
    @given(
        TOPICS, st.binary(max_size=300), st.integers(0, 2), U16, st.booleans(), PROPERTIES, LEVELS, st.integers(1, 9)
    )
    @runs(200)
    def test_publish_round_trips(
        self, topic: str, payload: bytes, qos: int, id_: int, retain: bool, properties: Any, level: int, step: int
    ) -> None:
        data = publish(topic, payload, qos, id_, retain, level=level, properties=properties)
        expected = packets.Publish(
            topic,
            payload,
            qos,
            retain,
            False,
            id_ if qos else 0,
            properties if level == V5 else {},
        )
        self.assertEqual(parse_packets(data * 2, level, step), [expected] * 2)

    @given(
        st.sampled_from(("a", "a/b.c", "é/*", "x" * 200)),
        st.one_of(st.binary(max_size=20), st.sampled_from((b"", b"hi", b'{"a":1}', b"[1", "é".encode(), b"{}", b"\0"))),
        st.integers(0, 1),
        LEVELS,
    )
    @runs(200)
    def test_publish_shortcut_matches_general_parser(self, topic: str, payload: bytes, qos: int, level: int) -> None:
        inbound = InboundPublishes(MqttSessionState(), NullOutput(), level, None, Mqtt(), True)
        data = publish(topic, payload, qos, 5, level=level)
        frames = PacketFramer()
        frames.feed(data)
        parsed = frames.next(1000)
        assert parsed is not None
        first, start, end = parsed
        packet = packets.read(first, Reader(data, start, end), level)
        assert isinstance(packet, packets.Publish)

        slow = inbound.publish(packet)
        fast = inbound.convert_simple_publish(first, data, start, end)
        assert slow is not None and fast is not None
        self.assertEqual(fast.seq, slow.seq + qos)
        fast.seq = slow.seq
        self.assertEqual(fast, slow)

    @given(
        TEXTS,
        LEVELS,
        st.booleans(),
        st.integers(0, 65_535),
        st.none() | st.tuples(TOPICS, st.binary(max_size=9)),
        TEXTS,
        st.none() | st.binary(max_size=9),
        st.integers(1, 9),
    )
    @runs(150)
    def test_connect_round_trips(
        self,
        client: str,
        level: int,
        clean: bool,
        keep_alive: int,
        will: tuple[str, bytes] | None,
        user: str,
        password: bytes | None,
        step: int,
    ) -> None:
        sent_will = None if will is None else (*will, 1, True)
        data = connect(client, level, clean, keep_alive, user, password, sent_will)
        parsed_will = None if will is None else packets.Will(*will, 1, True, {})
        expected = packets.Connect(level, clean, keep_alive, client, parsed_will, user, password, {})
        self.assertEqual(parse_packets(data, level, step), [expected])

    @given(st.lists(st.integers(0, 16), max_size=8), st.integers(1, 20))
    @runs(200)
    def test_packets_are_independent_of_chunking(self, numbers: list[int], step: int) -> None:
        seeds = mqtt_garbage.seeds(V5)
        data = b"".join(seeds[number] for number in numbers)
        self.assertEqual(parse_packets(data, V5, step), parse_packets(data, V5))

    @given(st.one_of(st.binary(max_size=60), st.integers(0, 2**32)), LEVELS, st.integers(1, 60))
    @runs(400)
    def test_garbage_parses_or_raises_protocol_error(self, data: bytes | int, level: int, step: int) -> None:
        """An integer is the seed for mutating valid packets."""
        if isinstance(data, int):
            data = b"".join(mqtt_garbage.units(level, random.Random(data), 3))
        try:
            parse_packets(data, level, step, 500)
        except MqttProtocolError as error:
            self.assertTrue(str(error))

    def test_invalid_lengths_are_refused(self) -> None:
        """A length must be within the limit, at most four bytes long, and minimally encoded."""
        for data in (b"\x30\xff\x7f", b"\x30\x80\x80\x80\x80\x01", b"\x30\x80\x00", b"\x30\xff\xff\xff\xff"):
            frames = PacketFramer()
            frames.feed(data)
            self.assertRaises(MqttProtocolError, frames.next, 1000)
        for size in (0, 127, 128, 16_383, 16_384, 2_097_151, 2_097_152, codec.LENGTH_MAX):
            self.assertEqual(Reader(codec.length(size)).length(), size)


class IsolationTests(SynchronousTestCase):
    def test_mutated_packets_do_not_affect_others(self) -> None:
        node = MqttNode()
        witness = node.connected("witness", V5)
        witness.subscribe("fine", options=1)
        rng = random.Random(11)
        ended = 0

        for number in range(300):
            level = mqtt_garbage.LEVELS[number % 2]
            client = MqttClient(node, level)
            client.send_raw(mqtt_garbage.login(level, f"g{number % 7}"))
            for unit in mqtt_garbage.units(level, rng, 12):
                client.send_raw(unit)
            ended += client.ended
            client.lose()

        self.assertGreater(ended, 130)
        node.connected("last").publish("fine", b"still", 1)
        self.assertEqual(witness.receive(), [Published("fine", b"still", 1, id=1)])
        node.core.pass_time(31)
        self.assertLess(len(node.core.hub.sessions), 12)


class ReasonCodeTests(SynchronousTestCase):
    def test_only_mqtt5_clients_get_reason_codes(self) -> None:
        node = MqttNode()
        for data, code in (
            (connect("a", V5), PROTOCOL_ERROR),
            (b"\x20\x02\0\0", PROTOCOL_ERROR),
            (b"\xf0\0", PROTOCOL_ERROR),
            (b"\x00\0", MALFORMED_PACKET),
            (b"\x80\x02\0\1", MALFORMED_PACKET),
            (b"\x36\x03\0\1a", MALFORMED_PACKET),
            (b"\x38\x04\0\1a\0", MALFORMED_PACKET),
            (publish("a", b"", 1, 0, level=V5), PROTOCOL_ERROR),
            (b"\x82\x03\0\1\0", PROTOCOL_ERROR),
            (b"\xa2\x03\0\1\0", PROTOCOL_ERROR),
            (publish("", b"", level=V5), PROTOCOL_ERROR),
            (publish("a/+", b"", level=V5), PROTOCOL_ERROR),
            (publish("a", level=V5, properties={codec.RESPONSE_TOPIC: "#"}), PROTOCOL_ERROR),
            (publish("a", level=V5, properties={codec.SUBSCRIPTION: 1}), PROTOCOL_ERROR),
            (b"\x30\x05\0\3a\0b\0", MALFORMED_PACKET),
            (b"\x30\x04\0\2\xff\xfe", MALFORMED_PACKET),
            (b"\x30\x07\0\1a\x03\x01\1\1", MALFORMED_PACKET),
            (b"\xc0\x01a", MALFORMED_PACKET),
            (b"\x30\x08\0\1a\x04\x01\1\x01\1", PROTOCOL_ERROR),
            (b"\x82\x07\0\1\0\0\1a\x30", MALFORMED_PACKET),
            (b"\x82\x07\0\1\0\0\1a\x40", MALFORMED_PACKET),
            (b"\x62\0", MALFORMED_PACKET),
            (b"\x60\2\0\1", MALFORMED_PACKET),
        ):
            client = node.connected("a", V5)
            disconnect = client.exchange(data)[-1]
            assert isinstance(disconnect, tuple)
            self.assertEqual((disconnect[:2], client.ended), ((DISCONNECT, code), True), data)
            self.assertTrue(disconnect[2][codec.REASON])

        old = node.connected("b")
        self.assertEqual((old.exchange(b"\x00\0"), old.ended), ([], True))

    def test_contradictory_connect_flags_close_connection(self) -> None:
        node = MqttNode()
        for level in (V3, V5):
            for flags in (0x03, 0x0A, 0x22, 0x1E, *((0x42,) if level == V3 else ())):
                client = MqttClient(node, level)
                client.send_raw(connect("a", level).replace(bytes((level, 2)), bytes((level, flags)), 1))
                self.assertEqual((client.ended, client.receive()), (True, []), (level, flags))
