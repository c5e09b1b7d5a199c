"""Sends values of generated types from calls, streams and jobs, and compares them with their schemas."""

import json
import os
import re

import jsonschema
import msgspec
from hypothesis import given, settings

from relay.test.support.generated_types import HIDDEN_TEXT, SECRET_TEXT, typed_values
from relay.test.support.typed_replies import TypedNodeCase, request_of, result_schema_of
from relay.wire import kinds

EXAMPLES = int(os.environ.get("RELAY_TEST_EXAMPLES", "60"))


def value_of(reply):
    body, codec = reply
    decode = {kinds.JSON: msgspec.json.decode, kinds.MSGPACK: msgspec.msgpack.decode, kinds.RAW: bytes}[codec]
    return decode(body.encode("latin-1"))


def closed(document):
    """Return the document with no further keys allowed in any object that lists its fields."""
    return json.loads(
        json.dumps(document),
        object_hook=lambda part: {"additionalProperties": False} | part if "properties" in part else part,
    )


class GeneratedResultTests(TypedNodeCase):
    def setUp(self):
        self.start_with()

    @settings(max_examples=EXAMPLES)
    @given(typed_values())
    def test_replies_and_examples_fit_the_description(self, example):
        replies, document = self.observe(example.source)
        self.assertNotIn(None, replies.values())
        self.assertNotRegex(json.dumps([replies, document]), f"{HIDDEN_TEXT}|{SECRET_TEXT}")
        self.assertEqual(replies["stream"], replies["json"])
        if replies["json"][1] == kinds.RAW:
            return

        schema = result_schema_of(document, "give")
        if not re.search(r"^Annotation = .*\bbytes\b", example.source, re.MULTILINE):  # A raw reply has no schema.
            self.assertNotEqual(schema, {})
        validator = jsonschema.Draft202012Validator(closed(schema | {"components": document["components"]}))
        for reply in replies.values():
            validator.validate(msgspec.to_builtins(value_of(reply), str_keys=True))
        self.assertEqual(value_of(replies["job"]), value_of(replies["json"]))

        if "/call/take" in document["paths"]:
            argument = request_of(document, "take")["example"]
            self.assertIsNone(self.typed.call("take", json.dumps(argument).encode()).error)
