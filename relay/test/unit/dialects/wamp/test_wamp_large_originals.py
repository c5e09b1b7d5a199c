"""Tests that a payload which is too large for metadata keeps its exact values between nodes and in stores."""

from types import SimpleNamespace

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.core.journal.entries import decode_entry, encode_entry
from relay.core.last_values.base import decode_event, record_of
from relay.interfaces.records import Publication
from relay.protocols.websocket import frames_of
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.listener import MASK
from relay.test.support.fixtures.wamp import ROLES, WampClient, WampNode
from relay.test.support.samples.wamp_codes import CALL, HELLO, PUBLISH, REGISTER, SUBSCRIBE, YIELD
from relay.wire import kinds
from relay.wire._originals import PACKED_BYTES_MAX, pack_original, unpack_original
from relay.wire.audience import Audience
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.message import Message
from relay.wire.websocket import BINARY, client_frame

ARGS = [{1: "x" * 100_000}]
"""JSON cannot represent its key."""


class MsgPackClient(WampClient):
    subprotocol = "wamp.2.msgpack"

    def __init__(self, node):
        super().__init__(node)
        self.send(HELLO, "realm1", {"roles": ROLES})
        self.receive()

    def send(self, *message):
        self.transport.feed(client_frame(BINARY, msgspec.msgpack.encode(message), MASK))
        self.node.door.turn()

    def receive(self):
        self.node.core.clock.advance(0)
        self.node.door.turn()
        return [msgspec.msgpack.decode(data) for opcode, data in frames_of(self.transport.take()) if opcode == BINARY]


class ClusterTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = MessageCluster(2)
        self.one, self.two = (MsgPackClient(WampNode(core)) for core in self.cluster.cores.values())

    def last_message(self, client):
        self.cluster.settle(0.1)
        return client.receive()[-1]

    def test_event(self):
        self.two.send(SUBSCRIBE, 1, {}, "x")
        self.cluster.settle(0.1)
        self.one.send(PUBLISH, 1, {}, "x", ARGS)
        self.assertEqual(self.last_message(self.two)[4], ARGS)

    def test_call_and_result(self):
        self.two.send(REGISTER, 1, {}, "p")
        self.cluster.settle(0.1)
        self.one.send(CALL, 1, {}, "p", ARGS)
        _, request, _, _, args = self.last_message(self.two)
        self.two.send(YIELD, request, {}, args)
        self.assertEqual(self.last_message(self.one)[3], ARGS)

    def test_other_protocols_get_only_the_json(self):
        ann = self.cluster.connect(2, "ann")
        ann.send(kinds.SUBSCRIBE, "x")
        self.cluster.settle(0.1)
        self.one.send(PUBLISH, 1, {}, "x", ARGS)
        self.cluster.settle(0.1)
        [event] = ann.receive(kinds.EVENT)
        self.assertEqual(msgspec.json.decode(event.body), {"1": "x" * 100_000})
        self.assertIsNone(event.get(kinds.METADATA))


class StoreTests(SynchronousTestCase):
    def setUp(self):
        self.node = WampNode()
        self.client = MsgPackClient(self.node)

    def test_history(self):
        self.client.send(PUBLISH, 1, {}, "kept.x", ARGS)
        ann = self.node.core.connect("ann")
        ann.send(kinds.SUBSCRIBE, "kept.x", {"last": 1})
        self.node.core.store()
        [event] = ann.receive(kinds.EVENT)
        self.assertEqual(msgspec.json.decode(event.body), {"1": "x" * 100_000})

        self.client.send(PUBLISH, 2, {"retain": True}, "kept.y", ARGS)
        self.client.send(SUBSCRIBE, 3, {"get_retained": True}, "kept.y")
        self.node.core.store()
        self.assertEqual(self.client.receive()[-1][4], ARGS)

    def test_last_value(self):
        event = Message(kinds.EVENT, "x", b"1", kinds.JSON, fields={kinds.ORIGINAL: b"original"})
        entry = SimpleNamespace(event=event, realm="default", name="x", at_ms=0, expires_ms=0)
        restored = decode_event(record_of(entry))
        self.assertEqual((restored.body, restored.get(kinds.ORIGINAL)), (b"1", b"original"))


class PackingTests(SynchronousTestCase):
    def carry(self, fields):
        message = decode_frame(encode_frame(pack_original(Message(kinds.EVENT, "x", b"body", fields=fields))))
        unpack_original(message)
        return message.body, message.fields

    def test_length_that_a_client_has_set_is_ignored(self):
        self.assertEqual(self.carry({kinds.METADATA: {"relay.original-bytes": "2"}}), (b"body", {}))

    def test_journal_ignores_a_length_that_a_client_has_set(self):
        for audience in ({}, {kinds.AUDIENCE: Audience(lists=())}):
            fields = {kinds.METADATA: {"relay.original-bytes": "99"}, **audience}
            frame = encode_entry(
                Message(kinds.EVENT, "t", b"whole", fields=fields), is_retained=False, skips_publisher=False
            )
            self.assertEqual(decode_entry(Publication(1, 0, 0, frame)).body, b"whole")

    def test_original_beyond_the_limit_is_left_out(self):
        self.assertEqual(self.carry({kinds.ORIGINAL: bytes(PACKED_BYTES_MAX)}), (b"body", {}))
