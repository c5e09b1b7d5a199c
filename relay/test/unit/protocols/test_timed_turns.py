"""Tests that a turn ends by time, between two frames, however few bytes and deliveries those frames involve."""

import json
import random

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.config import ChannelHistory, ChannelRule, Config, Limits, Mqtt, WebSocket
from relay.dialects.wamp.serializers import JsonSerializer
from relay.protocols import input_backlog
from relay.test.support.fakes import FakeConnection
from relay.test.support.fixtures.busy_clock import BusyClock
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.listener import (
    ListenerHarness,
    binary_stream,
    json_lines,
    open_websocket,
    publication,
    request_head,
    websocket_frames,
)
from relay.util.scheduler import SLICE_S
from relay.wire import kinds, websocket
from relay.wire.binary import encode_stream
from relay.wire.handshake import Hello, write
from relay.wire.message import Message
from relay.wire.names import PatternTable

HELLO = write(kinds.HELLO, Hello(user="publisher"))
CHANNELS = [f"room.{number}" for number in range(30)]
FRAMES_PER_TURN_MAX = 4


def masked(opcode, payload):
    return websocket.client_frame(opcode, payload, b"mask")


class SlowFramesCase(SynchronousTestCase):
    """Finding a publication's subscribers takes more than a time slice."""

    config = Config()

    def setUp(self):
        self.clock = BusyClock()
        self.core = Core(self.config, clock=self.clock)
        self.cost_s = 1.1 * SLICE_S
        self.delivered = []
        self.subscriber = self.core.connect("ann")
        self.subscriber.send(kinds.SUBSCRIBE, "room.*")
        match = PatternTable.match

        def match_slowly(table, name):
            self.clock.spend(self.cost_s)
            return match(table, name)

        self.patch(PatternTable, "match", match_slowly)

    def listen(self, *protocols, **options):
        self.listener = ListenerHarness(*protocols, **options)
        self.listener.listener_context.gate = self.core.gate
        return self.listener

    def assert_delivered_in_turns(self, channels=CHANNELS):
        counts = []
        for _ in range(4 * len(channels)):
            events = self.subscriber.receive(kinds.EVENT)
            counts.append(len(events))
            self.delivered += [event.name for event in events]
            self.clock.iterate()
        self.assertEqual(self.delivered, channels)
        self.assertLessEqual(max(counts), FRAMES_PER_TURN_MAX)

    def assert_delivered(self):
        self.clock.advance(0)
        self.assertEqual([event.name for event in self.subscriber.receive(kinds.EVENT)], CHANNELS)

    def assert_publisher_is_gone(self):
        self.assertEqual([session.user for session in self.core.hub.sessions.values() if session.peer], ["ann"])


class BinaryTests(SlowFramesCase):
    def setUp(self):
        super().setUp()
        self.transport = self.connect()
        self.data = self.encode(CHANNELS)

    def connect(self):
        transport = self.listen("relay").connect()
        transport.feed(binary_stream(HELLO))
        return transport

    def encode(self, channels):
        return b"".join(encode_stream(publication(channel)) for channel in channels)

    def test_publisher_is_paused_until_its_frames_have_had_their_turns(self):
        self.transport.feed(self.data)
        self.assertEqual(self.transport.producerState, "paused")
        self.assert_delivered_in_turns()
        self.assertEqual(self.transport.producerState, "producing")

    def test_frames_that_take_no_time_are_not_interrupted(self):
        self.cost_s = 0
        self.clock.spend(1)
        self.transport.feed(self.data)
        self.assertEqual(len(self.subscriber.receive(kinds.EVENT)), len(CHANNELS))

    def test_one_pause_of_the_process_ends_no_turn(self):
        self.cost_s = 0
        self.clock.advance(1)
        self.transport.feed(self.data)
        self.clock.spend(1)
        self.transport.feed(self.data)
        self.assertEqual(len(self.subscriber.receive(kinds.EVENT)), 2 * len(CHANNELS))

    def test_single_slow_frames_are_handled_at_once(self):
        for channel in CHANNELS[:3]:
            self.clock.advance(0)
            self.transport.feed(self.encode([channel]))
            self.assertEqual(len(self.subscriber.receive(kinds.EVENT)), 1)

    def test_cached_routes_take_turns_too(self):
        self.transport.feed(self.data)
        self.assert_delivered()
        self.transport.feed(self.data)
        self.assert_delivered_in_turns()

    def test_order_is_kept_wherever_reads_end(self):
        for size in (1, 7, 25, 45, 100):
            self.delivered = []
            for start in range(0, len(self.data), size):
                self.transport.feed(self.data[start : start + size])
            self.assert_delivered_in_turns()

    def test_order_is_kept_if_reads_are_also_divided_into_portions(self):
        self.patch(input_backlog, "DELIVERIES_PER_TURN", 5)
        self.transport.feed(self.encode(CHANNELS * 3))
        self.assert_delivered_in_turns(CHANNELS * 3)

    def test_order_is_kept_wherever_turns_end(self):
        self.patch(input_backlog, "DELIVERIES_PER_TURN", 5)
        choices = random.Random(1)
        data = self.data * 40
        while data:
            size = choices.choice((5, 20, 40, 70, 600))
            self.transport.feed(data[:size])
            data = data[size:]
            self.cost_s = choices.choice((0, 0.4, 1.1, 1.1)) * SLICE_S
            for _ in range(choices.choice((0, 0, 2, 60))):
                self.clock.iterate()
        self.clock.advance(0)
        self.assertEqual([event.name for event in self.subscriber.receive(kinds.EVENT)], CHANNELS * 40)

    def test_frames_of_a_lost_connection_still_take_turns(self):
        self.transport.feed(self.data)
        self.transport.lose()
        self.assert_delivered_in_turns()
        self.assert_publisher_is_gone()
        self.assertEqual(self.listener.listener_context.open, 0)

    def test_violation_closes_the_connection_after_the_earlier_frames(self):
        self.transport.feed(self.data + b"\xff" * 20 + b"\n")
        self.assert_delivered_in_turns()
        self.assert_publisher_is_gone()

    def test_frames_of_a_session_that_was_closed_are_not_handled(self):
        self.transport.feed(self.data)
        received = self.core.hub.metrics.frames_in[kinds.PUBLISH]
        *_, session = self.core.hub.sessions.values()
        self.core.sessions.close(session, kinds.UNAUTHORIZED, "revoked")
        self.clock.advance(0)
        self.assertEqual(self.core.hub.metrics.frames_in[kinds.PUBLISH], received)

    def test_input_that_ignores_the_pause_does_not_pile_up(self):
        self.patch(input_backlog, "LATE_BYTES_MAX", 10)
        self.transport.feed(self.data)
        self.transport.feed(self.data)
        self.assertEqual([event.name for event in self.subscriber.receive(kinds.EVENT)], CHANNELS * 2)


class JsonLinesTests(BinaryTests):
    def connect(self):
        transport = self.listen("relay").connect()
        transport.feed(json_lines(HELLO))
        return transport

    def encode(self, channels):
        return json_lines(*map(publication, channels))


class IndivisibleInputTests(JsonLinesTests):
    """As with UDP, gRPC and HTTP requests."""

    def connect(self):
        transport = super().connect()
        transport.protocol.enable_turns(is_divisible=False)
        return transport


class WebSocketTests(BinaryTests):
    def connect(self):
        transport = open_websocket(self.listen("websocket"))
        transport.feed(websocket_frames(HELLO))
        return transport

    def encode(self, channels):
        return websocket_frames(*map(publication, channels))

    def test_close_frame_waits_for_the_earlier_frames(self):
        self.transport.feed(self.data + masked(websocket.CLOSE, b""))
        self.assert_delivered_in_turns()


class WebSocketWithPingsTests(WebSocketTests):
    """A ping divides the messages of a read."""

    def encode(self, channels):
        return b"".join(websocket_frames(publication(channel)) + masked(websocket.PING, b"") for channel in channels)


class CompressedWebSocketTests(WebSocketTests):
    def connect(self):
        listener = self.listen("websocket", websocket=WebSocket(compression=True))
        transport = open_websocket(listener, headers={"Sec-WebSocket-Extensions": "permessage-deflate"})
        transport.feed(websocket_frames(HELLO))
        return transport


class MqttTests(BinaryTests):
    CONNECT = b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x00\x00\x01d"
    PUBLISH = 0x30

    def connect(self):
        transport = self.listen("mqtt").connect()
        transport.feed(self.CONNECT)
        return transport

    def encode(self, channels):
        topics = [channel.replace(".", "/").encode() for channel in channels]
        return b"".join(bytes([self.PUBLISH, len(topic) + 4, 0, len(topic)]) + topic + b"hi" for topic in topics)


class MqttInOneWebSocketMessageTests(MqttTests):
    def connect(self):
        transport = open_websocket(self.listen("websocket", "mqtt"), "mqtt")
        transport.feed(masked(websocket.BINARY, self.CONNECT))
        return transport

    def encode(self, channels):
        return masked(websocket.BINARY, super().encode(channels))


class CompressedMqttTests(MqttInOneWebSocketMessageTests):
    """With a limit on payloads, Autobahn passes on the pieces of a message."""

    def connect(self):
        options = {"websocket": WebSocket(compression=True), "mqtt": Mqtt(payload_bytes_max=1000)}
        listener = self.listen("websocket", "mqtt", **options)
        transport = open_websocket(listener, "mqtt", {"Sec-WebSocket-Extensions": "permessage-deflate"})
        transport.feed(masked(websocket.BINARY, self.CONNECT))
        return transport


class WampTests(WebSocketTests):
    HELLO = 1
    PUBLISH = 16

    def connect(self):
        transport = open_websocket(self.listen("websocket", "wamp"), "wamp.2.json")
        transport.feed(self.frame(self.HELLO, "default", {"roles": {"publisher": {}}}))
        return transport

    def frame(self, *message):
        return masked(websocket.TEXT, json.dumps(message).encode())

    def encode(self, channels):
        return b"".join(self.frame(self.PUBLISH, 1, {}, channel, ["hi"]) for channel in channels)


class PostponedBugTests(SlowFramesCase):
    def test_bug_in_a_later_turn_closes_the_connection(self):
        transport = self.listen("relay").connect()
        transport.feed(json_lines(HELLO))
        transport.feed(json_lines(*map(publication, CHANNELS)))
        transport.protocol.connection = FakeConnection(transport.protocol.peer, lambda connection, message: 1 / 0)
        self.clock.advance(0)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertTrue(transport.protocol.peer.ended)


class SlowReceiverTests(SlowFramesCase):
    def test_runs_are_short_if_a_receiver_takes_one_message_at_a_time(self):
        batched_receiver = self.listen("relay").connect()
        batched_receiver.feed(binary_stream(HELLO, Message(kinds.SUBSCRIBE, "room.0")))
        self.cost_s = 0
        deliveries = []
        self.subscriber.peer.send = lambda *frame: deliveries.append(self.clock.spend(SLICE_S))

        self.listener.connect().feed(binary_stream(HELLO))
        self.listener.transports[-1].feed(encode_stream(publication("room.0")) * 60)
        self.assertLess(len(deliveries), 30)
        self.clock.advance(0)
        self.assertEqual(len(deliveries), 60)


class ReleasedFramesTests(SlowFramesCase):
    """The frames have been received at no cost, and are released together."""

    config = Config(
        channels=(ChannelRule(pattern="kept", history=ChannelHistory(kind="durable")),),
        limits=Limits(held_frames_max=len(CHANNELS)),
    )

    def send(self, *channels):
        self.cost_s = 0
        self.transport = self.listen("relay").connect()
        self.transport.feed(binary_stream(HELLO, *map(publication, channels)))
        self.clock.advance(0)
        self.cost_s = 1.1 * SLICE_S

    def send_during_login(self, *channels):
        identify = self.core.identify
        login = Deferred()
        self.core.identify = lambda hello, peer: login.addCallback(lambda _: identify(hello, peer))
        self.send(*channels)
        login.callback(None)

    def test_frames_behind_a_store(self):
        self.send("kept", *CHANNELS)
        self.core.store()
        self.assert_delivered_in_turns()
        self.assertEqual((self.transport.producerState, self.core.router.sequencer.backlogs), ("producing", {}))

    def test_frames_behind_a_hook(self):
        verdict = Deferred()
        self.core.hooks.before_publish = lambda session, message: verdict if message.name == "checked" else message
        self.send("checked", *CHANNELS)
        verdict.callback(None)
        self.assert_delivered_in_turns()

    def test_frames_behind_a_login(self):
        self.send_during_login(*CHANNELS)
        self.assert_delivered_in_turns()

    def test_frames_outlive_their_connection(self):
        self.send_during_login(*CHANNELS)
        self.transport.lose()
        self.assert_delivered_in_turns()
        self.assert_publisher_is_gone()

    def test_no_frame_is_refused_because_it_would_have_to_wait_for_a_turn(self):
        self.send_during_login(*["other"] * 20, *CHANNELS)
        self.assert_delivered()


class LargeFrameTests(SlowFramesCase):
    """Sampling alone would let three slow frames into each turn."""

    def assert_one_frame_per_turn(self, transport, frames):
        self.clock.advance(0)
        transport.feed(b"".join(frames))
        self.assertEqual(len(self.subscriber.receive(kinds.EVENT)), 1)
        self.assert_delivered_in_turns(CHANNELS[1:3])

    def test_stream(self):
        transport = self.listen("relay").connect()
        transport.feed(binary_stream(HELLO))
        messages = [Message(kinds.PUBLISH, channel, bytes(5000)) for channel in CHANNELS[:3]]
        self.assert_one_frame_per_turn(transport, map(encode_stream, messages))

    def test_time_of_a_conversion_counts(self):
        self.cost_s = 0
        read = JsonSerializer.read
        transport = self.listen("wamp", "websocket", "http").connect()
        transport.feed(request_head("/ws", "wamp.2.json"))
        transport.feed(masked(websocket.TEXT, b'[1, "realm1", {"roles": {"publisher": {}}}]'))
        self.patch(JsonSerializer, "read", lambda *args: (self.clock.spend(2 * SLICE_S), read(*args))[1])
        messages = [json.dumps([16, 1, {}, channel, ["x" * 5000]]).encode() for channel in CHANNELS[:3]]
        self.assert_one_frame_per_turn(transport, [masked(websocket.TEXT, message) for message in messages])
