"""Tests for generated Protobuf classes as the bodies of handlers and clients."""

import importlib.util
import json
import tempfile
from pathlib import Path

from grpc_tools import protoc
from twisted.trial.unittest import SynchronousTestCase

from relay.app import Context, route
from relay.errors import BadBody
from relay.test.support.fakes_app import FakeResponder
from relay.test.support.fixtures.app import AppTestCase, Point
from relay.wire import kinds
from relay.wire.events import Event, compose
from relay.wire.message import Message

PROTO = """
syntax = "proto2";
package relay.test.orders;
message Order { optional string item_name = 1; optional int32 count = 2; }
message Receipt { required int32 number = 1; }
"""


def generate():
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "relay_test_orders.proto").write_text(PROTO)
        assert protoc.main(["", f"-I{folder}", f"--python_out={folder}", "relay_test_orders.proto"]) == 0
        spec = importlib.util.spec_from_file_location("orders_pb2", Path(folder, "relay_test_orders_pb2.py"))
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
    return module


orders_pb2 = generate()
Order = orders_pb2.Order
Receipt = orders_pb2.Receipt
TEA = Order(item_name="tea", count=2)


@route("")
class Orders:
    def double(self, order: Order) -> Order:
        return Order(item_name=order.item_name, count=order.count * 2)

    def is_given(self, order: Order | None = None) -> bool:
        return order is not None

    def repeat(self, order: Order, times: int) -> list[Order]:
        return [order] * times

    def file(self, receipt: Receipt) -> None: ...

    async def watch(self):
        yield TEA

    async def announce(self, ctx: Context, count: int) -> None:
        await ctx.publish("orders", TEA)

    async def ask(self, ctx: Context) -> int:
        return (await ctx.call("order?", type=Order)).count


class HandlerTests(AppTestCase):
    def setUp(self):
        super().setUp()
        self.app.add(Orders())

    def reply(self, name, value, codec=None):
        """Call a handler with the message that a client builds, and return the event that the client would get."""
        request = compose(kinds.PULL, name, value, {}, codec)
        answer = FakeResponder()
        self.provider(name).pull(self.session, request, answer)
        if answer.error is not None:
            raise answer.error
        body, reply_codec, _ = answer.replies[0]
        return Event(Message(kinds.REPLY, "", body, reply_codec))

    def test_binary_form(self):
        reply = self.reply("double", TEA)
        self.assertEqual((reply.codec, reply.decode(Order)), ("protobuf", Order(item_name="tea", count=4)))

    def test_raw_body(self):
        self.assertEqual(self.reply("double", TEA.SerializeToString()).decode(Order).count, 4)

    def test_json_caller_gets_json(self):
        self.assertEqual(self.reply("double", {"item_name": "tea", "count": 2}).value, {"itemName": "tea", "count": 4})

    def test_msgpack_caller_gets_msgpack(self):
        reply = self.reply("double", TEA, "msgpack")
        self.assertEqual((reply.codec, reply.decode(Order).count), ("msgpack", 4))

    def test_wamp_caller_gets_json(self):
        self.assertEqual(self.reply("double", {"kwargs": {"count": 2}}, "wamp").value["count"], 4)

    def test_empty_message_is_not_the_default(self):
        self.assertIs(self.reply("is_given", Order()).value, True)

    def test_no_body_is_the_default(self):
        self.assertIs(self.reply("is_given", b"").value, False)

    def test_message_among_other_parameters(self):
        self.assertEqual(self.reply("repeat", {"order": TEA, "times": 2}).decode(list[Order]), [TEA, TEA])

    def test_stream(self):
        self.assertEqual(self.reply("watch", b"").decode(Order), TEA)

    def test_publication_is_binary_whatever_the_caller_uses(self):
        self.reply("announce", 1)
        [(_, message)] = self.node.published
        self.assertEqual((message.codec, message.body), (kinds.PROTOBUF, TEA.SerializeToString()))

    def test_reply_of_the_caller(self):
        answer = self.call("ask")
        self.node.pulled[0][3].callback(compose(kinds.REPLY, "", TEA, {}))
        self.assertEqual(json.loads(answer.replies[0][0]), 2)

    def test_malformed_body(self):
        self.assertRaises(BadBody, self.reply, "double", b"\xff\xff", "protobuf")

    def test_missing_required_field(self):
        self.assertRaises(BadBody, self.reply, "file", b"", "protobuf")

    def test_json_with_a_wrong_field(self):
        self.assertRaises(BadBody, self.reply, "double", {"count": "many"})

    def test_json_that_is_not_an_object(self):
        self.assertRaises(BadBody, self.reply, "double", ["tea"])


class ClientTests(SynchronousTestCase):
    """Both clients build their messages with ``compose``, and receive ``Event`` objects."""

    def test_value_is_still_bytes(self):
        self.assertEqual(Event(compose(kinds.PUBLISH, "orders", TEA, {})).value, TEA.SerializeToString())

    def test_compressed_message(self):
        self.assertEqual(Event(compose(kinds.PUBLISH, "orders", TEA, {}, filters=["gzip"])).decode(Order), TEA)

    def test_incomplete_message_cannot_be_sent(self):
        self.assertRaises(BadBody, compose, kinds.PUBLISH, "orders", Receipt(), {})

    def test_other_value_cannot_be_sent_as_protobuf(self):
        self.assertRaises(BadBody, compose, kinds.PUBLISH, "orders", {"count": 2}, {}, "protobuf")

    def test_decode_as_a_struct(self):
        self.assertEqual(Event(compose(kinds.PUBLISH, "points", {"x": 1}, {})).decode(Point), Point(1))

    def test_protobuf_body_is_not_a_struct(self):
        self.assertRaises(BadBody, Event(compose(kinds.PUBLISH, "orders", TEA, {})).decode, Point)
