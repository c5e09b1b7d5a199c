"""Tests that a body that one reader cannot represent does not affect other readers or messages."""

from __future__ import annotations

import json
from base64 import b64decode

from relay.admin.handlers._retained import RetainedOperations
from relay.admin.handlers.bodies import describe_body
from relay.admin.key_sessions import ApiKeySessions
from relay.admin.rpc import add_procedures
from relay.admin.schema.catalog import PREFIX
from relay.app import Application
from relay.cli.admin_run import format_table
from relay.config import Handlers
from relay.config.api import Api
from relay.test.campaigns.fuzz_targets import subscribe_bystanders
from relay.test.support.fakes_app import FakeNode
from relay.test.support.fixtures.api import ApiCase
from relay.wire import kinds
from relay.wire.bodies import DEPTH_MAX

LOSSY_BODIES = [b'{"sum": 12345678901234567.89}', b"[1E-400]", b'{"a":1,"a":2}', rb'{"a":1,"a":"\u003A"}']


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

    def test_history_keeps_what_decoding_would_change(self):
        self.use(Api(this_machine="read"))
        ann = self.core.connect("ann")
        for body in (*LOSSY_BODIES, b"1e999"):
            ann.send(kinds.PUBLISH, "kept.a", body, codec=kinds.JSON)
        page = self.ask("channel.history", b'{"channel":"kept.a"}').body
        self.assertEqual([body for body in LOSSY_BODIES if body not in page], [])
        self.assertEqual(b64decode(json.loads(page)["messages"][-1]["data"]), b"1e999")

    def test_request_keeps_the_digits_of_its_body(self):
        self.use(Api(this_machine="admin"))
        body = b'{"sum":12345678901234567.89}'
        publication = b'{"channel":"kept.a","body":%s}' % body
        self.json("publish", publication)
        self.json("publish", publication)  # The caller is known by now, so this takes the shortcut.
        self.json("publish", b'{"channel":"kept.a","body":%s,"ttl_ms":6e4}' % body)
        self.json("broadcast", b'{"channels":["kept.a"],"body":%s}' % body)
        self.json("batch", b'{"steps":[{"publish":%s}]}' % publication)
        self.assertEqual(self.ask("channel.history", b'{"channel":"kept.a"}').body.count(body), 5)

    def test_procedure_keeps_the_digits_of_its_body(self):
        application = Application(FakeNode(), Handlers(), self.core.clock, self.core.hub.metrics)
        add_procedures(application, self.dispatcher, ApiKeySessions(Api()))
        self.core.hub.local_providers.update(application.providers())
        self.core.hub.system_procedure_guards[PREFIX] = lambda session, name: None
        ann = self.core.connect("ann")
        ann.send(kinds.SUBSCRIBE, "sums")
        body = b"[12345678901234567.89,1e999]"
        publication = b'{"channel":"sums","body":%s}' % body
        ann.send(kinds.PULL, "$admin.publish", publication, codec=kinds.JSON)
        ann.send(kinds.PULL, "$admin.batch", b'{"steps":[{"publish":%s}]}' % publication, codec=kinds.JSON)
        self.assertEqual([message.body for message in ann.receive(kinds.EVENT)], [body] * 2)

    def test_number_beyond_a_float_is_published_unchanged(self):
        ann = self.core.connect("ann")
        ann.send(kinds.SUBSCRIBE, "sums")
        self.json("publish", b'{"channel":"sums","body":1e999}')
        self.json("publish", b'{"channel":"sums","body":1e999}')  # This one takes the shortcut.
        self.json("publish", b'{"channel":"sums","body":1e999,"ttl_ms":6e4}')
        self.json("publish/sums", b"1e999")
        self.assertEqual([message.body for message in ann.receive(kinds.EVENT)], [b"1e999"] * 4)

    def test_number_beyond_a_float_is_refused_in_other_fields(self):
        self.problem(422, "publish", b'{"channel":"sums","body":1,"ttl_ms":1e999}')

    def test_last_value_that_decoding_would_change_is_shown_as_bytes(self):
        RetainedOperations(self.dispatcher, self.core.hub, self.core.router, self.requester)
        self.use(Api(this_machine="read"))
        ann = self.core.connect("ann")
        for number, body in enumerate(LOSSY_BODIES):
            ann.send(kinds.PUBLISH, f"sum.{number}", body, codec=kinds.JSON, flags=kinds.RETAINED)
        values = self.json("retained.list", b"{}")["values"]
        self.assertEqual([b64decode(value.get("data", "")) for value in values], LOSSY_BODIES)

    def test_body_that_is_only_spelled_differently_is_decoded(self):
        for body in (
            b'{"at": "12:30", "sum": 1.50, "tiny": 1e-07, "id": 12345678901234567890123}',
            b"[0.30000000000000004, 0.10000000000000001, 1.0000000000000000000, 1e-300]",
            rb'{"\u003a": "\\u003a \u003c \u00e9"}',
        ):
            self.assertEqual(describe_body(body, kinds.JSON), {"body": json.loads(body)})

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
