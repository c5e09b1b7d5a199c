"""Tests that ``mqtt.payload_bytes_max`` drops one message and keeps its connection, on each kind of transport."""

import tracemalloc
import zlib
from itertools import product

from twisted.logger import LogLevel, capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Limits
from relay.config.listener import WebSocket
from relay.config.mqtt import Mqtt
from relay.dialects.mqtt import codec, codes
from relay.protocols.websocket import frames_of
from relay.test.support.fixtures.listener import MASK, ListenerHarness, request_head
from relay.test.support.fixtures.mqtt import (
    CONNACK,
    PUBACK,
    PUBCOMP,
    PUBREC,
    PUBREL,
    V3,
    V5,
    MqttNode,
    ack,
    connect,
    decode_server_packet,
    publish,
    subscribe,
)
from relay.wire import deflate
from relay.wire.websocket import BINARY, TEXT, client_frame

LIMIT = 200
FRAME_BYTES_MAX = 10_000
MIB = 1 << 20


class StreamTests(SynchronousTestCase):
    def open_transport(self):
        return self.node.door.connect()

    def wrap(self, data):
        return data

    def unwrap(self, data):
        return data

    def start(self, level=V5, limit=LIMIT, **login):
        """Connect a reader of the topic ``t``, and the device under test. Return the answer to the device's CONNECT."""
        self.node = MqttNode()
        self.node.door = ListenerHarness(
            "mqtt",
            "websocket",
            limits=Limits(frame_bytes_max=FRAME_BYTES_MAX),
            mqtt=Mqtt(payload_bytes_max=limit),
            websocket=WebSocket(compression=True),
        )
        self.rejections = []
        self.node.door.listener_context.gate = self.node.core.gate
        self.node.door.listener_context.on_dropped = lambda label, text, *_: self.rejections.append(text)
        self.reader = self.node.connected("reader")
        self.reader.subscribe("t")
        self.level = level
        self.device = self.open_transport()
        return self.exchange(connect("device", level, **login))

    def feed(self, data, read_bytes=65_536):
        for start in range(0, len(data), read_bytes):
            self.device.feed(data[start : start + read_bytes])
            self.node.turn()

    def exchange(self, *packets, read_bytes=65_536):
        self.feed(self.wrap(b"".join(packets)), read_bytes)
        reader = codec.Reader(self.unwrap(self.device.take()))
        answers = []
        while reader.at < reader.end:
            first = reader.read_integer(1)
            body = codec.Reader(reader.read_bytes(reader.length()))
            answers.append(decode_server_packet(first, body, self.level))
        return answers

    def reading(self, size, qos=0, packet_id=1, **options):
        return publish("t", b"x" * size, qos, packet_id, level=self.level, **options)

    def delivered_sizes(self):
        return [len(message.payload) for message in self.reader.receive()]

    def test_only_the_oversized_message_is_dropped(self):
        for level, qos, read_bytes in product((V3, V5), (0, 1, 2), (1, 7, 65_536)):
            self.start(level)
            packets = [self.reading(LIMIT, qos, 1), self.reading(LIMIT + 1, qos, 2), self.reading(4, qos, 3)]
            answers = self.exchange(*packets, read_bytes=read_bytes)

            kind = PUBACK if qos == 1 else PUBREC
            failure = codes.QUOTA if level == V5 else codes.SUCCESS
            self.assertEqual(answers, [(kind, 1, 0), (kind, 2, failure), (kind, 3, 0)] if qos else [])
            self.assertEqual(self.delivered_sizes(), [LIMIT, 4])

    def test_limit_applies_to_a_single_packet_with_a_known_topic(self):
        self.start()
        for size in (1, LIMIT + 1):
            self.exchange(self.reading(size))
        self.assertEqual(self.delivered_sizes(), [1])

    def test_rejection_names_the_limit(self):
        self.start()
        self.exchange(self.reading(LIMIT + 1))
        self.assertEqual(
            self.rejections, ["the payload has 201 bytes; at most 200 are allowed (mqtt.payload_bytes_max)"]
        )

    def test_warning_names_the_limit_if_the_client_cannot_be_told(self):
        self.start(V3)
        with capturedLogs() as events:
            self.exchange(self.reading(LIMIT + 1, qos=1))
        (warning,) = [formatEvent(event) for event in events if event["log_level"] == LogLevel.warn]
        self.assertIn("mqtt.payload_bytes_max", warning)

    def test_auto_drops_what_exceeds_the_frame_limit(self):
        self.start(limit="auto")
        self.exchange(self.reading(FRAME_BYTES_MAX), self.reading(9000))
        self.assertEqual(self.delivered_sizes(), [9000])
        self.assertIn("limits.frame_bytes_max", self.rejections[0])

    def test_without_the_setting_the_connection_closes(self):
        self.start(limit=None)
        self.exchange(self.reading(FRAME_BYTES_MAX))
        self.assertTrue(self.device.ended)

    def test_payload_is_not_kept_in_memory(self):
        self.start()
        data = self.wrap(self.reading(12 * MIB) + self.reading(4))
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        self.feed(data)
        _, peak = tracemalloc.get_traced_memory()
        self.assertLess(peak, 4 * MIB)
        self.assertEqual(self.delivered_sizes(), [4])

    def test_skipped_bytes_are_not_read_as_packets(self):
        self.start()
        inner = self.reading(LIMIT)
        self.exchange(self.reading(1))
        self.assertEqual(self.exchange(publish("t", inner, 1, 5, level=V5).removesuffix(inner)), [])
        self.assertEqual(self.exchange(inner), [(PUBACK, 5, codes.QUOTA)])
        self.assertEqual(self.delivered_sizes(), [1])

    def test_properties_do_not_count_as_payload(self):
        self.start()
        properties = {codec.USER_PROPERTY: [("note", "n" * 300)]}
        packets = [self.reading(size, properties=properties) for size in (LIMIT + 1, LIMIT)]
        self.exchange(*packets, read_bytes=1)
        self.assertEqual(self.delivered_sizes(), [LIMIT])

    def test_dropped_message_defines_its_alias(self):
        self.start()
        alias = {codec.ALIAS: 1}
        self.exchange(self.reading(LIMIT + 1, properties=alias), publish("", b"21.5", level=V5, properties=alias))
        self.assertEqual(self.delivered_sizes(), [4])

    def test_dropped_message_leaves_the_retained_one(self):
        self.start()
        self.exchange(self.reading(4, retain=True), self.reading(LIMIT + 1, retain=True))
        (retained,) = self.node.connected("late").subscribe("t")
        self.assertEqual(retained.payload, b"xxxx")

    def test_qos_2_exchange_completes_and_frees_the_id(self):
        self.start(V3)
        self.exchange(self.reading(LIMIT + 1, 2))
        self.assertEqual(self.exchange(ack(PUBREL, 1)), [(PUBCOMP, 1, 0)])
        self.exchange(self.reading(4, 2))
        self.assertEqual(self.delivered_sizes(), [4])

    def test_oversized_header_closes_the_connection(self):
        for packet in (publish("t" * FRAME_BYTES_MAX), subscribe(1, "t" * FRAME_BYTES_MAX)):
            self.start(V3)
            self.exchange(packet[:20])
            self.assertTrue(self.device.ended)

    def test_oversized_will_is_refused(self):
        (connack,) = self.start(will=("t", b"x" * (LIMIT + 1), 0, False))
        self.assertEqual(connack[:3], (CONNACK, 0, codes.TOO_LARGE))


class WebSocketTests(StreamTests):
    extensions = None

    def open_transport(self):
        transport = self.node.door.connect()
        transport.feed(request_head("/mqtt", "mqtt", {"Sec-WebSocket-Extensions": self.extensions}))
        self.assertEqual(b"permessage-deflate" in transport.take(), self.extensions is not None)
        return transport

    def wrap(self, data):
        return client_frame(BINARY, data, MASK)

    def unwrap(self, data):
        return b"".join(payload for opcode, payload in frames_of(data) if opcode == BINARY)

    def test_large_text_message_closes_the_connection_early(self):
        self.start()
        self.feed(client_frame(TEXT, b"x" * 2 * MIB, MASK)[:100])
        self.assertTrue(self.device.ended)


class CompressedWebSocketTests(WebSocketTests):
    extensions = "permessage-deflate"

    def setUp(self):
        self.patch(deflate, "COMPRESSED_BYTES_MIN", MIB)  # The node's answers stay readable.

    def wrap(self, data):
        compressor = zlib.compressobj(wbits=-12)
        compressed = compressor.compress(data) + compressor.flush(zlib.Z_SYNC_FLUSH)
        return client_frame(BINARY | deflate.COMPRESSED, compressed[:-4], MASK)
