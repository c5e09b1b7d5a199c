"""Compares the Centrifuge protobuf codec with Google's parser, using centrifuge-python's schema."""

from __future__ import annotations

import json
import random

import msgspec
from google.protobuf.json_format import ParseDict
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Raw
from twisted.trial.unittest import SynchronousTestCase

from relay.compat.centrifuge.protocol import commands, protobuf
from relay.errors import RemoteProtocolError
from relay.protocols.websocket import frames_of
from relay.test.campaigns.garbage_inputs import mutated
from relay.test.support.fixtures.centrifuge import PATH, CentrifugeNode, Json
from relay.test.support.fixtures.listener import MASK, request_head
from relay.test.support.samples.centrifuge_commands import SEEDS, lines
from relay.test.support.samples.centrifuge_protobuf import _with_bytes, encoded, pb
from relay.test.support.strategies import runs
from relay.wire.protobuf_fields import read_varint
from relay.wire.websocket import BINARY, TEXT, client_frame

REPLIES: tuple[Json, ...] = (
    {},
    {"id": 300, "publish": {}},
    {"id": 2, "error": {"code": 111, "message": "é", "temporary": True}},
    {
        "id": 1,
        "connect": {
            "client": "c",
            "version": "v",
            "ping": 38,
            "pong": True,
            "node": "n",
            "subs": {
                "a": {"recoverable": True, "epoch": "e", "offset": 2**40, "positioned": True, "recovered": True},
                "b": {},
            },
        },
    },
    {"id": 3, "history": {"publications": [{"offset": 1, "tags": {"k": "v"}}, {"offset": 2}], "epoch": "e"}},
    {"id": 4, "presence": {"presence": {"c": {"user": "u", "client": "c"}}}},
    {"push": {"channel": "a", "unsubscribe": {"code": 2501, "reason": "expired"}}},
    {"push": {"refresh": {"expires": True, "ttl": 30}}},
)


class ParsingTests(SynchronousTestCase):
    @given(st.lists(st.sampled_from(SEEDS), max_size=6))
    @runs(100)
    def test_commands_match_json_meaning(self, sent: list[Json]) -> None:
        decoded = list(protobuf.read(b"".join(map(encoded, sent)), 10))
        plain = [json.loads(json.dumps(message), object_hook=_with_bytes) for message in sent]
        expected = list(commands.read(lines(*plain).replace(b'"MQ=="', b"1"), 10))
        self.assertEqual(msgspec.json.encode(decoded), msgspec.json.encode(expected))

    def test_json_values_are_carried_as_bytes(self) -> None:
        sent = {"id": 1, "connect": {"subs": {"a": {"data": [1]}}}, "presence": {"presence": {"c": {"chan_info": 2}}}}
        reply = pb.Reply.FromString(protobuf.write(sent)[1:])
        decoded = reply.connect.subs["a"].data, reply.presence.presence["c"].chan_info
        self.assertEqual(decoded, (b"[1]", b"2"))

    def test_replies_parse_with_sdk_schema(self) -> None:
        for sent in REPLIES:
            data = protobuf.write(sent)
            size, start = read_varint(data, 0)
            self.assertEqual(size, len(data) - start)
            self.assertEqual(pb.Reply.FromString(data[start:]), ParseDict(sent, pb.Reply()))

        push = protobuf.write({"push": {"channel": "a", "pub": {"data": Raw(b"\xff"), "info": {"conn_info": [1]}}}})
        decoded = pb.Reply.FromString(push[1:]).push.pub
        self.assertEqual((decoded.data, decoded.info.conn_info), (b"\xff", b"[1]"))

    @given(st.one_of(st.binary(max_size=60), st.integers(0, 2**32)))
    @runs(300)
    def test_garbage_parses_or_raises_protocol_error(self, data: bytes | int) -> None:
        """An integer is the seed for mutating valid commands."""
        if isinstance(data, int):
            rng = random.Random(data)
            data = mutated(b"".join(map(encoded, rng.sample(SEEDS, 2))), rng)
        try:
            list(protobuf.read(data, 10))
        except RemoteProtocolError as error:
            self.assertTrue(str(error))


class ListenerTests(SynchronousTestCase):
    def test_mutated_commands_do_not_affect_others(self) -> None:
        node = CentrifugeNode()
        witness = node.client()
        witness.ask(subscribe={"channel": "fine"})
        rng = random.Random(5)
        ended = 0

        for number in range(400):
            binary = bool(number % 2)
            transport = node.door.connect()
            transport.feed(request_head(PATH, "centrifuge-protobuf" if binary else ""))
            for position in range(12):
                sent = rng.choice(SEEDS[1:]) if position else {"id": 1, "connect": {}}
                data = encoded(sent) if binary else lines(sent)
                if position and rng.random() < 0.7:
                    data = mutated(data, rng)
                if binary:
                    transport.feed(client_frame(BINARY, data, MASK))
                else:
                    transport.feed(client_frame(TEXT, data.decode(errors="replace").encode(), MASK))
            node.core.pass_time(0.05)
            node.door.turn()
            ended += bool(transport.ended)
            transport.lose()

        self.assertGreater(ended, 100)
        node.client().ask(publish={"channel": "fine", "data": "still"})
        self.assertEqual([message["push"]["pub"]["data"] for message in witness.receive()], ["still"])

    def test_url_can_select_protobuf(self) -> None:
        node = CentrifugeNode()
        for address in (f"{PATH}?format=protobuf", f"{PATH}?x=1&cf_protocol=protobuf"):
            transport = node.door.connect()
            transport.feed(request_head(address, ""))
            transport.take()
            transport.feed(client_frame(BINARY, encoded({"id": 1, "connect": {}}), MASK))
            node.door.turn()
            ((opcode, data),) = frames_of(transport.take())
            reply = pb.Reply.FromString(data[read_varint(data, 0)[1] :])
            self.assertEqual((opcode, reply.connect.pong), (BINARY, True))
