"""Byte-level tests for WAMP RawSocket and batched transports."""

from __future__ import annotations

import json
import struct

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.config import ChannelHistory, ChannelRule, Config, Limits, WebSocket
from relay.config.listener import Wamp
from relay.dialects.wamp.transports import BATCH_MAX
from relay.protocols.websocket import frames_of
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.listener import MASK, request_head
from relay.test.support.fixtures.wamp import ROLES, WampClient, WampNode
from relay.test.support.samples.wamp_codes import (
    ABORT,
    CALL,
    ERROR,
    HELLO,
    INTERRUPT,
    INVOCATION,
    PUBLISH,
    REGISTER,
    SUBSCRIBE,
    SUBSCRIBED,
    WELCOME,
    YIELD,
)
from relay.test.support.strategies import runs
from relay.wire.websocket import BINARY, TEXT, client_frame

HELLO_MESSAGE = json.dumps([HELLO, "realm1", {"agent": "test", "roles": ROLES}]).encode()
HANDSHAKE = bytes.fromhex("7ff10000")


def frame(payload: bytes, type_: int = 0) -> bytes:
    return bytes((type_,)) + len(payload).to_bytes(3) + payload


class OversizedResponseTests(SynchronousTestCase):
    """A RawSocket client that accepts 1,024 bytes has made the call 2, and asked for progressive results."""

    LARGE = "x" * 2000

    def setUp(self):
        self.node = WampNode(Core(Config(channels=(ChannelRule(pattern="kept", history=ChannelHistory()),))))
        self.callee = self.node.client()
        self.callee.register("p")
        self.transport = self.node.door.connect()
        self.transport.feed(bytes.fromhex("7f110000") + frame(HELLO_MESSAGE))
        self.send(CALL, 2, {"receive_progress": True}, "p")
        ((_, self.invocation, *_),) = self.callee.receive()
        self.transport.take()

    def send(self, *message):
        self.transport.feed(frame(json.dumps(message).encode()))

    def receive_one(self):
        self.node.core.pass_time(0.1)
        self.node.door.turn()
        return json.loads(self.transport.take()[4:])

    def assert_fails(self, request):
        self.assertEqual(self.receive_one()[:5], [ERROR, CALL, request, {}, "wamp.error.payload_size_exceeded"])

    def test_progressive_result_fails_the_call(self):
        self.callee.send(YIELD, self.invocation, {"progress": True}, [self.LARGE])
        self.callee.send(YIELD, self.invocation, {}, ["done"])
        self.assert_fails(2)

    def test_progressive_result_interrupts_the_callee(self):
        self.callee.send(YIELD, self.invocation, {"progress": True}, [self.LARGE])
        self.assert_fails(2)
        self.assertEqual(self.callee.receive(), [[INTERRUPT, self.invocation, {"mode": "killnowait"}]])

    def test_error_fails_the_call(self):
        self.callee.send(ERROR, INVOCATION, self.invocation, {}, "com.failed", [self.LARGE])
        self.assert_fails(2)

    def test_invocation_fails_the_call(self):
        self.send(REGISTER, 3, {}, "small")
        self.receive_one()
        self.send(CALL, 4, {}, "small", [self.LARGE])
        self.assert_fails(4)

    def test_event_history_fails_the_call(self):
        self.callee.ask(PUBLISH, {"acknowledge": True}, "kept", [self.LARGE])
        self.send(SUBSCRIBE, 3, {}, "kept")
        _, _, subscription = self.receive_one()
        self.send(CALL, 4, {}, "wamp.subscription.get_events", [subscription])
        self.assert_fails(4)


class RawSocketTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = WampNode()

    def connect(self, handshake: bytes = HANDSHAKE) -> WireTransport:
        transport = self.node.door.connect()
        transport.feed(handshake)
        return transport

    def receive(self, transport: WireTransport) -> bytes:
        self.node.door.turn()
        return transport.take()

    def test_handshake_negotiates_limit_and_serializer(self) -> None:
        for handshake, answer in (
            ("7ff10000", "7fb10000"),
            ("7f120000", "7fb20000"),
            ("7ff30000", "7fb30000"),
            ("7ff40000", "7f100000"),
            ("7f010000", "7f200000"),
            ("7ff10001", "7f300000"),
        ):
            transport = self.connect(bytes.fromhex(handshake))
            self.assertEqual(self.receive(transport).hex(), answer, handshake)
            self.assertEqual(bool(transport.ended), answer[2] != "b", handshake)

    def test_pings_are_answered_and_sent(self) -> None:
        """autobahn-python disconnects when it gets a ping, so it gets none."""
        transport = self.connect()
        transport.feed(frame(HELLO_MESSAGE))
        self.receive(transport)
        transport.feed(bytes.fromhex("01000003616263"))
        self.assertEqual(self.receive(transport).hex(), "02000003616263")

        self.node.core.pass_time(40)
        self.assertEqual(self.receive(transport), bytes.fromhex("01000000"))

        python = {"callee": {"features": {"payload_transparency": True}}}
        transport = self.connect(HANDSHAKE + frame(json.dumps([HELLO, "realm1", {"roles": python}]).encode()))
        self.receive(transport)
        self.node.core.pass_time(300)
        self.assertEqual((self.receive(transport), transport.ended), (b"", ""))

    def test_message_size_limits_apply_both_ways(self) -> None:
        transport = self.connect(bytes.fromhex("7f110000") + frame(HELLO_MESSAGE))
        self.receive(transport)
        other = self.node.client()
        other.register("p")
        transport.feed(frame(b'[32,1,{},"x"]') + frame(b'[48,2,{},"p"]'))
        ((_, request, *_),) = other.receive()
        self.receive(transport)

        other.send(PUBLISH, 1, {}, "x", ["x" * 2000])
        other.send(YIELD, request, {}, ["x" * 2000])
        answer = json.loads(self.receive(transport)[4:])
        self.assertEqual((answer[:3], answer[4]), ([ERROR, CALL, 2], "wamp.error.payload_size_exceeded"))

        transport.feed(b"\0\xff\xff\xff")
        self.assertIn(b"protocol_violation", self.receive(transport))
        self.assertEqual(transport.ended, "half")

    @given(st.lists(st.integers(1, 40), max_size=20))
    @runs(100)
    def test_replies_are_independent_of_chunking(self, sizes: list[int]) -> None:
        whole = HANDSHAKE + frame(HELLO_MESSAGE) + frame(b'[32,1,{},"x"]') + frame(b"ab", 1) + frame(b"[34,2,1]")
        node = WampNode()
        transport = node.door.connect()
        for size in sizes:
            transport.feed(whole[:size])
            whole = whole[size:]
        transport.feed(whole)
        node.door.turn()

        data = transport.take()[4:]
        received = []
        while data:
            size = int.from_bytes(data[1:4])
            if data[0]:
                received.append(("control", data[0]))
            else:
                received.append(json.loads(data[4 : 4 + size])[0])
            data = data[4 + size :]
        pong = ("control", 2)
        self.assertEqual(received, [WELCOME, SUBSCRIBED, pong, ERROR])


class BatchTests(SynchronousTestCase):
    def test_json_batch_keeps_its_separator(self) -> None:
        for separator in (b"\x18", b"\x1e"):
            node = WampNode()
            transport = node.door.connect()
            transport.feed(request_head("/ws", "wamp.2.json.batched"))
            transport.take()
            batch = separator.join([HELLO_MESSAGE, b'[32,1,{},"x"]', b'[32,2,{},"y"]', b""])
            transport.feed(client_frame(TEXT, batch, MASK))
            node.door.turn()
            answers = [payload for _, payload in frames_of(transport.take())]
            self.assertEqual([json.loads(answer[:-1])[0] for answer in answers], [2, SUBSCRIBED, SUBSCRIBED])
            self.assertEqual({answer[-1:] for answer in answers}, {separator})

            transport.feed(client_frame(TEXT, b'[32,1,{},"x"]', MASK))
            node.door.turn()
            self.assertTrue(transport.ended)

    def test_oversized_batch_closes_connection(self) -> None:
        for more in (0, 1):
            transport = WampNode().door.connect()
            transport.feed(request_head("/ws", "wamp.2.json.batched"))
            transport.feed(client_frame(TEXT, HELLO_MESSAGE + b"\x18", MASK))
            transport.feed(client_frame(TEXT, b'[16,1,{},"x"]\x18' * (BATCH_MAX + more), MASK))
            self.assertEqual(transport.ended != "", more > 0)

    def test_binary_batches_are_length_prefixed(self) -> None:
        for broken in (b"", b"\0\0", struct.pack(">I", 9) + b"12345678"):
            node = WampNode()
            transport = node.door.connect()
            transport.feed(request_head("/ws", "wamp.2.msgpack.batched"))
            transport.take()
            transport.feed(client_frame(BINARY, broken, MASK))
            node.door.turn()
            ((_, payload), *_) = frames_of(transport.take())
            self.assertEqual(int.from_bytes(payload[:4]), len(payload) - 4)
            self.assertIn(b"protocol_violation", payload)


class OversizedMessageTests(SynchronousTestCase):
    def send_oversized(self, conventions: str, **options: object) -> WampClient:
        client = WampNode(wamp=Wamp(conventions=conventions), **options).client()
        client.send(PUBLISH, 1, {}, "a.b", ["x" * 3000])
        return client

    def test_standard_listener_sends_abort(self) -> None:
        client = self.send_oversized("standard", websocket=WebSocket(message_bytes_max=2000))
        self.assertEqual([message[0] for message in client.receive()], [ABORT])
        self.assertEqual(client.closed, 1000)

    def test_crossbar_exact_only_closes_at_the_limit_of_the_listener(self) -> None:
        client = self.send_oversized("crossbar-exact", websocket=WebSocket(message_bytes_max=2000))
        self.assertEqual(client.receive(), [])
        self.assertEqual(client.closed, 1009)

    def test_crossbar_exact_only_closes_at_the_limit_of_the_node(self) -> None:
        client = self.send_oversized("crossbar-exact", limits=Limits(frame_bytes_max=2000))
        self.assertEqual(client.receive(), [])
        self.assertEqual(client.closed, 1009)
