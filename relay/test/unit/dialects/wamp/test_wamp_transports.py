"""Byte-level tests for WAMP RawSocket and batched transports."""

from __future__ import annotations

import json
import struct

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.dialects.wamp.transports import BATCH_MAX
from relay.protocols.websocket import frames_of
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures.listener import MASK, request_head
from relay.test.support.fixtures.wamp import ROLES, WampNode
from relay.test.support.strategies import runs
from relay.wire.websocket import BINARY, TEXT, client_frame

HELLO = json.dumps([1, "realm1", {"agent": "test", "roles": ROLES}]).encode()
SHAKE = bytes.fromhex("7ff10000")


def frame(payload: bytes, type_: int = 0) -> bytes:
    """One of RawSocket."""
    return bytes((type_,)) + len(payload).to_bytes(3) + payload


class RawSockets(SynchronousTestCase):
    """From the first byte on."""

    def setUp(self) -> None:
        self.node = WampNode()

    def connect(self, shake: bytes = SHAKE) -> WireTransport:
        """A connection that has begun."""
        transport = self.node.door.connect()
        transport.feed(shake)
        return transport

    def said(self, transport: WireTransport) -> bytes:
        """What came."""
        self.node.door.turn()
        return transport.take()

    def test_handshake_negotiates_limit_and_serializer(self) -> None:
        """The server's limit and the client's form; what is refused has a number."""
        for shake, answer in (
            ("7ff10000", "7fb10000"),
            ("7f120000", "7fb20000"),
            ("7ff30000", "7fb30000"),
            ("7ff40000", "7f100000"),
            ("7f010000", "7f200000"),
            ("7ff10001", "7f300000"),
        ):
            transport = self.connect(bytes.fromhex(shake))
            self.assertEqual(self.said(transport).hex(), answer, shake)
            self.assertEqual(bool(transport.ended), answer[2] != "b", shake)

    def test_pings_are_answered_and_sent(self) -> None:
        """Answered with the same payload; asked for when it is silent, but of who hangs up then."""
        transport = self.connect()
        transport.feed(frame(HELLO))
        self.said(transport)
        transport.feed(bytes.fromhex("01000003616263"))
        self.assertEqual(self.said(transport).hex(), "02000003616263")
        self.node.core.pass_time(40)
        self.assertEqual(self.said(transport), bytes.fromhex("01000000"))
        python = {"callee": {"features": {"payload_transparency": True}}}
        transport = self.connect(SHAKE + frame(json.dumps([1, "realm1", {"roles": python}]).encode()))
        self.said(transport)
        self.node.core.pass_time(300)
        self.assertEqual((self.said(transport), transport.ended), (b"", ""))

    def test_message_size_limits_apply_both_ways(self) -> None:
        """What the client does not take is not sent; its caller hears so. What it may not send ends the connection."""
        transport = self.connect(bytes.fromhex("7f110000") + frame(HELLO))
        self.said(transport)
        other = self.node.client()
        other.register("p")
        transport.feed(frame(b'[32,1,{},"x"]') + frame(b'[48,2,{},"p"]'))
        ((_, request, *_),) = other.heard()
        self.said(transport)
        other.say(16, 1, {}, "x", ["x" * 2000])
        other.say(70, request, {}, ["x" * 2000])
        answer = json.loads(self.said(transport)[4:])
        self.assertEqual((answer[:3], answer[4]), ([8, 48, 2], "wamp.error.payload_size_exceeded"))
        transport.feed(b"\0\xff\xff\xff")
        self.assertIn(b"protocol_violation", self.said(transport))
        self.assertEqual(transport.ended, "half")

    @given(st.lists(st.integers(1, 40), max_size=20))
    @runs(100)
    def test_replies_are_independent_of_chunking(self, sizes: list[int]) -> None:
        """However the bytes come, the answers are the same."""
        whole = SHAKE + frame(HELLO) + frame(b'[32,1,{},"x"]') + frame(b"ab", 1) + frame(b"[34,2,1]")
        node = WampNode()
        transport = node.door.connect()
        for size in sizes:
            transport.feed(whole[:size])
            whole = whole[size:]
        transport.feed(whole)
        node.door.turn()
        data = transport.take()[4:]
        found = []
        while data:
            size = int.from_bytes(data[1:4])
            found.append(data[0] or json.loads(data[4 : 4 + size])[0])
            data = data[4 + size :]
        self.assertEqual(found, [2, 33, 2, 8])


class Batches(SynchronousTestCase):
    """Several messages in one frame."""

    def test_json_batch_keeps_its_separator(self) -> None:
        """With either separator, which the answers have, too; an unfinished batch ends the connection."""
        for separator in (b"\x18", b"\x1e"):
            node = WampNode()
            transport = node.door.connect()
            transport.feed(request_head("/ws", "wamp.2.json.batched"))
            transport.take()
            batch = separator.join([HELLO, b'[32,1,{},"x"]', b'[32,2,{},"y"]', b""])
            transport.feed(client_frame(TEXT, batch, MASK))
            node.door.turn()
            answers = [payload for _, payload in frames_of(transport.take())]
            self.assertEqual([json.loads(each[:-1])[0] for each in answers], [2, 33, 33])
            self.assertEqual({each[-1:] for each in answers}, {separator})
            transport.feed(client_frame(TEXT, b'[32,1,{},"x"]', MASK))
            node.door.turn()
            self.assertTrue(transport.ended)

    def test_oversized_batch_closes_connection(self) -> None:
        """So many that everybody else would wait for them end the connection."""
        for more in (0, 1):
            transport = WampNode().door.connect()
            transport.feed(request_head("/ws", "wamp.2.json.batched"))
            transport.feed(client_frame(TEXT, HELLO + b"\x18", MASK))
            transport.feed(client_frame(TEXT, b'[16,1,{},"x"]\x18' * (BATCH_MAX + more), MASK))
            self.assertEqual(transport.ended != "", more > 0)

    def test_binary_batches_are_length_prefixed(self) -> None:
        """The binary forms have them before each message."""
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
