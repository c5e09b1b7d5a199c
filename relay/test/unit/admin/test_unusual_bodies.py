"""Tests that a body that one reader cannot represent does not affect other readers or messages."""

from __future__ import annotations

from relay.admin.handlers.bodies import describe_body
from relay.cli.admin_run import format_table
from relay.config.api import Api
from relay.test.campaigns.fuzz_targets import subscribe_bystanders
from relay.test.support.fixtures.api import ApiCase
from relay.wire import kinds
from relay.wire.bodies import DEPTH_MAX


class UnusualBodyTests(ApiCase):
    def test_deeply_nested_body_is_shown_as_bytes(self):
        self.use(Api(this_machine="read"))
        ann = self.core.connect("ann")
        for depth in (3, 900, 1500):
            ann.send(kinds.PUBLISH, "kept.a", b"[" * depth + b"]" * depth, codec=kinds.JSON)
        messages = self.json("channel.history", b'{"channel":"kept.a"}')["messages"]
        self.assertEqual(
            [("body" in message, "data" in message) for message in messages], [(True, False), *[(False, True)] * 2]
        )

    def test_body_that_wamp_cannot_encode_reaches_later_subscribers(self):
        subscribe_bystanders(self.core)
        ann = self.core.connect("ann")
        bob = self.core.connect("bob")
        bob.send(kinds.SUBSCRIBE, "g.room")
        for body, codec in (
            (b"18446744073709551616", kinds.JSON),
            (b"1e999", kinds.JSON),
            (b"\xd4\x01\x00", kinds.MSGPACK),
            (b"\x81\xc0\x01", kinds.MSGPACK),
            (b"\x91" * 700 + b"\0", kinds.MSGPACK),
            (b'{"args":' + b"[" * 1500 + b"]" * 1500 + b"}", kinds.WAMP),
        ):
            ann.send(kinds.PUBLISH, "g.room", body, codec=codec)
            self.assertEqual([message.body for message in bob.receive(kinds.EVENT)], [body])

    def test_table_has_the_columns_of_all_rows(self):
        lines = format_table([{"offset": 1, "text": "hi"}, {"offset": 2, "device": "phone"}])
        self.assertEqual(lines, ["offset  text  device", "1       hi", "2             phone"])

    def test_depth_is_limited_exactly_and_brackets_in_strings_do_not_count(self):
        for depth, field in ((DEPTH_MAX, "body"), (DEPTH_MAX + 1, "data")):
            body = b"[" * (depth - 1) + rb'["\\", "[[\"[["]' + b"]" * (depth - 1)
            self.assertIn(field, describe_body(body, kinds.JSON))
