"""Tests for the HTTP admin API: messages in each encoding, batches and error responses."""

from __future__ import annotations

import itertools
import re

import msgspec

from relay.admin.handlers.sessions import NewestSessionsPage
from relay.admin.rest.openapi import EXAMPLES
from relay.admin.schema.base import SESSION_CURSOR_PATTERN
from relay.admin.schema.catalog import OPERATIONS
from relay.config.api import Api as ApiConfig
from relay.errors import BadBody
from relay.test.support.fixtures.admin_resource import OverResource
from relay.test.support.fixtures.api import FORM, ApiCase
from relay.test.support.paths import DOCS
from relay.test.support.requirements import require
from relay.wire import kinds


class MessageTests(ApiCase):
    def test_publish_reaches_members_and_returns_count(self):
        client = self.core.connect("ann")
        client.send(kinds.SUBSCRIBE, "room.1")
        client.receive()

        body = b'{"channel": "room.1", "body": {"a": [1, "\\u00fc"]}, "metadata": {"k": "v"}, "ttl_ms": 5000}'
        self.assertEqual(self.json("publish", body), {"reached": 1})
        (event,) = client.receive(kinds.EVENT)
        self.assertEqual((event.name, event.codec), ("room.1", kinds.JSON))
        self.assertEqual(msgspec.json.decode(event.body), {"a": [1, "ü"]})
        self.assertEqual((event.get(kinds.METADATA), event.get(kinds.TTL_MS)), ({"k": "v"}, 5000))
        self.assertEqual((event.get(kinds.FROM_USER), event.get(kinds.FROM_SESSION)), (None, None))

    def test_short_form_publishes_body_unchanged(self):
        """curl sends the form content type by default, so relay detects the codec from the body instead."""
        client = self.core.connect("ann")
        client.send(kinds.SUBSCRIBE, "**")
        for content_type, body, codec in (
            (FORM, b'{"text": "hi"}', kinds.JSON),
            (FORM, b"hi there", kinds.TEXT),
            (FORM, b"5", kinds.JSON),
            (FORM, b"\xff", kinds.RAW),
            (FORM, b"", kinds.TEXT),
            ("application/json; charset=utf-8", b"[1 ]", kinds.JSON),
            ("text/plain", b"5", kinds.TEXT),
            ("application/msgpack", b"\x01", kinds.MSGPACK),
            ("application/octet-stream", b"5", kinds.RAW),
            ("image/png", b"\x89PNG", kinds.RAW),
            ("application/cloudevents+json", b"{}", kinds.JSON),
        ):
            client.receive()
            self.assertEqual(self.json("publish/room/1%20%C3%BC", body, Content_Type=content_type), {"reached": 1})
            (event,) = client.receive(kinds.EVENT)
            self.assertEqual((event.name, event.body, event.codec), ("room/1 ü", body, codec), content_type)

        self.json("publish/room.1?ttl_ms=700&conflation_key=k", b"x")
        (event,) = client.receive(kinds.EVENT)
        self.assertEqual((event.get(kinds.TTL_MS), event.get(kinds.CONFLATION_KEY)), (700, "k"))

    def test_body_must_match_content_type(self):
        for content_type, body, status in (
            ("application/json", b"{", 400),
            ("application/json", b'"\xff"', 400),
            ("text/plain", b"\xff", 400),
            ("multipart/form-data; boundary=x", b"--x", 415),
        ):
            self.problem(status, "publish/room.1", body, Content_Type=content_type)

    def test_publish_returns_history_position(self):
        """A durable channel responds only after the write. A repeated idempotency key returns the same position."""
        self.core.connect("ann")
        for name in ("kept.1", "durable.1"):
            for number, repeated in ((1, False), (2, False), (2, True)):
                self.send("publish", b'{"channel": "%b", "idempotency_key": "%d"}' % (name.encode(), number))
                if name == "durable.1":
                    self.assertEqual(self.talk.transport.value(), b"")
                    self.core.pass_time(0.05)
                    self.core.store()
                answer = self.answer()
                result = msgspec.json.decode(answer.body)
                self.assertEqual((result["offset"], result.get("repeated", False)), (number, repeated), answer)

    def test_push_reaches_each_kind_of_target(self):
        client = self.core.connect("ann", device="phone")
        other = self.core.connect("bob")
        for fields, reached in (
            ({"user": "ann"}, 1),
            ({"user": "ann", "device": "phone"}, 1),
            ({"everybody": True}, 2),
        ):
            body = msgspec.json.encode({"name": "order.ready", "text": "17", **fields})
            self.assertEqual(self.json("push", body), {"addressed": reached, "reached": reached})
            self.assertEqual([message.body for message in client.receive(kinds.PUSH)], [b"17"])
        self.assertEqual(len(other.receive(kinds.PUSH)), 1)

        self.assertEqual(self.problem(404, "push", b'{"name":"x","user":"zoe"}')["type"], "urn:relay:error:no_receiver")
        for target in (b'"user":"ann","queue":"a"', b'"everybody":true,"user":"ann"', b'"device":"phone"'):
            self.problem(422, "push", b'{"name":"x",%s}' % target)

    def test_call_returns_provider_result(self):
        client = self.core.connect("ann")
        client.send(kinds.REGISTER, "price.of")
        client.receive()
        for codec, body, answer in (
            (kinds.JSON, b'{"cents": 5}', {"body": {"cents": 5}}),
            (kinds.TEXT, b"5", {"text": "5"}),
            (kinds.RAW, b"\x00", {"data": "AA=="}),
            (kinds.RAW, b"", {}),
            (kinds.CBOR, b"\x01", {"data": "AQ==", "codec": "cbor"}),
        ):
            self.send("call/price.of", b'{"item": "tea"}')
            (call,) = client.receive(kinds.PULL)
            self.assertEqual((call.name, call.body, call.codec), ("price.of", b'{"item": "tea"}', kinds.JSON))
            client.send(kinds.REPLY, "", body, codec=codec, seq=call.seq)
            self.assertEqual(msgspec.json.decode(self.answer().body), answer)

    def test_call_reports_errors_timeouts_and_cancellation(self):
        client = self.core.connect("ann")
        client.send(kinds.REGISTER, "slow")
        client.receive()
        self.send("call", b'{"name": "slow", "deadline_ms": 1000}')
        self.core.pass_time(1.5)
        answer = self.answer()
        self.assertEqual((answer.status, b'"outcome":"unknown"' in answer.body), (504, True))

        client.receive()
        self.send("call/slow")
        (call,) = client.receive(kinds.PULL)
        self.talk.transport.lose()
        (cancelled,) = client.receive(kinds.CANCEL)
        self.assertEqual(cancelled.seq, call.seq)
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_msgpack_request_with_too_many_equal_hashes_is_refused(self):
        keys = ((0,) * 20 + key for key in itertools.product((-1, -2), repeat=10))
        body = msgspec.msgpack.encode({"channel": "room.1", "body": dict.fromkeys(keys, 0)})
        problem = self.problem(400, "publish", body, Content_Type="application/msgpack")
        self.assertIn("at most 16384 bytes of keys", problem["detail"])

    def test_msgpack_body_that_json_cannot_represent_is_refused(self):
        body = msgspec.msgpack.encode({"channel": "room.1", "body": {(1, 2): 0}})
        self.problem(422, "publish", body, Content_Type="application/msgpack")

    def test_msgpack_request_gets_msgpack_response(self):
        client = self.core.connect("ann")
        client.send(kinds.SUBSCRIBE, "room.1")
        client.receive()
        body = msgspec.msgpack.encode({"channel": "room.1", "body": {"a": 1}})
        answer = self.ask("publish", body, Content_Type="application/msgpack")
        self.assertEqual(answer.headers[b"content-type"], b"application/msgpack")
        self.assertEqual(msgspec.msgpack.decode(answer.body), {"reached": 1})
        self.assertEqual(client.receive(kinds.EVENT)[0].body, b'{"a":1}')
        self.problem(400, "publish", b"\xc1", Content_Type="application/msgpack")


class ManyTests(ApiCase):
    def test_broadcast_continues_past_refusing_channel(self):
        client = self.core.connect("ann")
        client.send(kinds.SUBSCRIBE, "**")
        client.receive()
        result = self.json("broadcast", b'{"channels":["a","kept.1","$no","b"],"text":"hi"}')
        self.assertEqual((result["reached"], [miss["channel"] for miss in result["missed"]]), (3, ["$no"]))
        self.assertEqual(result["missed"][0]["error"]["error"], "denied")
        self.assertEqual([message.name for message in client.receive(kinds.EVENT)], ["a", "kept.1", "b"])
        self.problem(422, "broadcast", b'{"channels":[],"text":"hi"}')

    def test_batch_replies_are_ordered_and_independent(self):
        client = self.core.connect("ann")
        client.send(kinds.REGISTER, "price")
        client.receive()
        steps = [
            {"call": {"name": "price"}},
            {"publish": {"channel": "durable.1", "text": "a"}},
            {"push": {"name": "nobody"}},
            {"publish": {"channel": "a"}},
            {},
            {"publish": {"channel": "a"}, "push": {"name": "b"}},
        ]

        self.send("batch", msgspec.json.encode({"steps": steps}))
        (call,) = client.receive(kinds.PULL)
        client.send(kinds.REPLY, "", b"5", codec=kinds.JSON, seq=call.seq)
        self.core.pass_time(0.05)
        self.core.store()

        replies = msgspec.json.decode(self.answer().body)["replies"]
        self.assertEqual(replies[0], {"call": {"body": 5}})
        self.assertEqual(replies[1]["publish"]["offset"], 1)
        self.assertEqual(replies[3], {"publish": {"reached": 0}})
        errors = [replies[index]["error"]["error"] for index in (2, 4, 5)]
        self.assertEqual(errors, ["no_provider", "bad_body", "bad_body"])

        problem = self.problem(422, "batch", b'{"steps":[{},{"publish":{"chanel":"a"}}]}')
        self.assertEqual(problem["at"], "$.steps[1].publish")

    def test_deliver_at_outside_the_schema_is_rejected(self):
        push = {"name": "a", "everybody": True, "deliver_at": 39463}
        (reply,) = self.json("batch", msgspec.json.encode({"steps": [{"push": push}]}))["replies"]
        self.assertEqual(reply["error"]["error"], "bad_body")

    def test_large_batch_yields_between_parts(self):
        """A disconnect cancels the remaining steps."""
        client = self.core.connect("ann")
        client.send(kinds.REGISTER, "price")
        client.receive()
        steps = msgspec.json.encode({"steps": [{"call": {"name": "price"}}] * 120})
        self.send("batch", steps)
        self.assertEqual(len(client.receive(kinds.PULL)), 50)

        self.talk.transport.lose()
        self.assertEqual(len(client.receive(kinds.CANCEL)), 50)
        self.core.pass_time(1)
        self.assertEqual((client.receive(kinds.PULL), self.flushLoggedErrors()), ([], []))

        self.use(ApiConfig(this_machine="publish"))
        self.problem(422, "batch", msgspec.json.encode({"steps": [{}] * 1001}))


class MistakeTests(ApiCase):
    def test_invalid_arguments_are_rejected(self):
        for body, status, at, words in (
            (b"", 422, "$", "channel"),
            (b"{", 400, None, "not JSON"),
            (b"[]", 422, "$", "object"),
            (b"\xff", 400, None, "not JSON"),
            (b'{"chanel":"a"}', 422, "$.chanel", "did you mean channel?"),
            (b'{"channel":5}', 422, "$.channel", "Expected `str`, got `int`"),
            (b'{"channel":"a","ttl_ms":-1}', 422, "$.ttl_ms", ">= 0"),
            (b'{"channel":"a","ttl_ms":5.5}', 422, "$.ttl_ms", "int"),
            (b'{"channel":"a","metadata":{"a":1}}', 422, "$.metadata[...]", "str"),
            (b'{"channel":"a","text":"a","body":1}', 422, None, "only one of"),
            (b'{"channel":"a.*"}', 422, "$.channel", "not a pattern"),
            (b'{"channel":""}', 422, "$.channel", "a name is expected"),
            (b'{"channel":"$admin"}', 403, None, "reserved for the server"),
            (b'{"channel":"a","data":"?"}', 422, "$.data", "base64"),
            (b'{"channel":"a","codec":"yaml"}', 422, "$.codec", "one of cbor, form, json, msgpack"),
            (b"[" * 100_000, 422, "$", "object"),
            (b'{"channel":"a","body":' + b"[" * 100_000, 400, None, "not JSON"),
        ):
            problem = self.problem(status, "publish", body)
            self.assertEqual(problem.get("at"), at, body[:50])
            self.assertIn(words, problem["detail"])

        self.assertEqual(self.json("publish", b'{"channel":"a","ttl_ms":5.0}'), {"reached": 0})
        nested_problem = self.problem(422, "batch", b'{"steps":[{"push":{"name":"a","codec":"yaml"}}]}')
        self.assertEqual(
            (nested_problem["at"], "one of cbor" in nested_problem["detail"]), ("$.steps[0].push.codec", True)
        )

    def test_unknown_operation_suggests_nearest(self):
        self.assertIn("/api/v1/publish", self.problem(404, "publsh")["detail"])
        self.assertIn("openapi.json", self.problem(404, "zzz")["detail"])
        self.assertIn("POST", self.problem(405, "publish", method="GET")["detail"])
        self.problem(422, "publish/a?tll_ms=5", b"x")
        self.problem(400, "publish/a?ttl_ms=5&ttl_ms=6", b"x")
        self.problem(422, "publish/a?text=b", b"x")
        self.assertEqual(self.json("publish/a?_=1&_=2&utm_source=x", b"x"), {"reached": 0})

    def test_field_in_the_query_of_a_post_is_refused(self):
        request = b'{"channel": "a", "body": 1}'
        self.assertEqual(self.json("publish?_=1", request), {"reached": 0})
        self.assertIn("realm: not allowed in the query", self.problem(422, "publish?realm=acme", request)["detail"])

    def test_oversized_request_or_message_is_rejected(self):
        self.use(ApiConfig(this_machine="publish", request_bytes_max=1000))
        self.assertIn("1000", self.problem(413, "publish/a", b"x" * 1001)["detail"])
        self.use(ApiConfig(this_machine="publish"))
        self.assertIn("limits.frame_bytes_max", self.problem(409, "publish/a", b"x" * 1_048_577)["detail"])


class DocumentTests(ApiCase):
    def test_document_covers_every_operation(self):
        answer = self.ask("openapi.json", method="GET")
        document = msgspec.json.decode(answer.body)
        self.assertEqual(document["openapi"], "3.1.0")
        for name, operation in OPERATIONS.items():
            if operation.is_streaming:
                methods = set()
            elif operation.is_read_only:
                methods = {"get", "post"}
            else:
                methods = {"post"}
            self.assertEqual(set(document["paths"].get(f"/{name}", ())), methods)
        self.assertIn("/publish/{channel}", document["paths"])
        references = set(answer.body.decode().split('"#/components/schemas/')[1:])
        self.assertLessEqual(
            {reference.partition('"')[0] for reference in references}, set(document["components"]["schemas"])
        )

    def test_session_cursor_matches_documented_format(self):
        for after in ("", "1700000000000 n-0a"):
            self.assertEqual(
                (bool(re.search(SESSION_CURSOR_PATTERN, after)), NewestSessionsPage(after, 1).page), (True, [])
            )
        for after in ("1", "n-0a", "x n-0a"):
            self.assertIsNone(re.search(SESSION_CURSOR_PATTERN, after))
            self.assertRaises(BadBody, NewestSessionsPage, after, 1)

    def test_reference_lists_every_operation(self):
        require("checkout")
        page = (DOCS / "reference/http-api.md").read_text("utf-8")
        for name, operation in OPERATIONS.items():
            self.assertIn(f"### `{name}`\n\n{operation.about} Role: `{operation.permission}`.", page)

    def test_document_examples_are_accepted(self):
        client = self.core.connect("ann")
        client.send(kinds.REGISTER, "price.of")
        for name in ("publish", "push"):
            self.json(name, msgspec.json.encode(EXAMPLES[name]))
        client.receive()
        self.send("call", msgspec.json.encode(EXAMPLES["call"]))
        self.assertEqual(len(client.receive(kinds.PULL)), 1)


class MessageTestsOverResource(OverResource, MessageTests):
    pass


class ManyTestsOverResource(OverResource, ManyTests):
    pass


class MistakeTestsOverResource(OverResource, MistakeTests):
    pass


class DocumentTestsOverResource(OverResource, DocumentTests):
    pass
