"""Sends values of generated types from calls, streams and jobs, and compares them with their schemas and with 0.7."""

import functools
import json
import os
import re
import subprocess
import sys

import jsonschema
import msgspec
from hypothesis import given, settings

from relay.test.campaigns.upgrade import extract
from relay.test.support import typed_replies
from relay.test.support.generated_types import HIDDEN_TEXT, SECRET_TEXT, typed_values
from relay.test.support.installing import scratch_directory
from relay.test.support.requirements import require
from relay.test.support.typed_replies import FILTERING, VERSION_1, TypedNodeCase, request_of, result_schema_of
from relay.wire import kinds
from relay.wire.typed.pydantic_bodies import is_model_class
from relay.wire.typed.type_hints import parts_of

RELEASE_0_7 = "bcab778b"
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


def without_missing(old, new, removable):
    """Return ``old`` without those of the ``removable`` keys that ``new`` lacks in the same place."""
    if isinstance(old, dict):
        kept = (key for key in old if key in new or key not in removable)
        return {key: without_missing(old[key], new[key], removable) for key in kept}
    if isinstance(old, list):
        return [without_missing(*pair, removable) for pair in zip(old, new, strict=True)]
    return old


def meaning_of(schema, document, depth=12):
    """Return a schema with its references expanded, and without what does not limit its values."""
    if isinstance(schema, list):
        return sorted((meaning_of(item, document, depth) for item in schema), key=repr)
    if not isinstance(schema, dict):
        return schema
    if "$ref" in schema:
        return meaning_of(document["components"]["schemas"][schema["$ref"].rpartition("/")[2]], document, depth)
    ignored = {"title", "examples", "mapping"} | ({"type"} if "enum" in schema else set())
    limits = {
        key: item for key, item in schema.items() if key not in ignored and (item or key not in ("items", "required"))
    }
    return depth and {
        key.replace("oneOf", "anyOf"): meaning_of(limits[key], document, depth - 1) for key in sorted(limits)
    }


@functools.cache
def sources_of_0_7():
    directory = scratch_directory() / RELEASE_0_7
    extract(RELEASE_0_7, directory)
    return directory


class VersionOneTests(TypedNodeCase):
    def setUp(self):
        self.start_with(VERSION_1)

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


class ComparisonCase(TypedNodeCase):
    def start_both(self, handler_settings):
        require("history")
        self.start_with(handler_settings)
        command = [sys.executable, "-P", typed_replies.__file__, json.dumps(handler_settings)]
        sources = sources_of_0_7()
        environment = os.environ | {"PYTHONPATH": str(sources)}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.release = subprocess.Popen(command, cwd=sources, env=environment, **pipes)
        self.addCleanup(self.release.communicate, timeout=60)

    def observe_in_0_7(self, source):
        print(json.dumps(source), file=self.release.stdin, flush=True)
        return json.loads(self.release.stdout.readline())


class DefaultTests(ComparisonCase):
    def setUp(self):
        self.start_both({})

    @settings(max_examples=EXAMPLES)
    @given(typed_values())
    def test_bytes_and_names_of_types_are_those_of_0_7(self, example):
        old_replies, old_document = self.observe_in_0_7(example.source)
        replies, document = self.observe(example.source)
        self.flushLoggedErrors(TypeError)  # Both versions refuse the same results.
        self.assertEqual(replies, old_replies)
        for name, old_schema in old_document["components"]["schemas"].items():
            schema = document["components"]["schemas"][name]
            self.assertEqual(meaning_of(schema, document), meaning_of(old_schema, old_document), name)


class FilteringTests(ComparisonCase):
    def setUp(self):
        self.start_both(FILTERING)

    @settings(max_examples=EXAMPLES)
    @given(typed_values())
    def test_only_undeclared_fields_are_missing(self, example):
        old_replies, _ = self.observe_in_0_7(example.source)
        replies, _ = self.observe(example.source)
        self.flushLoggedErrors(TypeError)
        if not any(map(is_model_class, parts_of(sys.modules["generated"].Annotation))):
            self.assertEqual(replies, old_replies)
            return
        self.assertNotIn(HIDDEN_TEXT, json.dumps(replies))

        removable = {"password_hash", "passwordHash", *re.findall(r"(\w+): .*exclude=True", example.source)}
        for way, old_reply in old_replies.items():
            if replies[way] != old_reply:
                old, new = value_of(old_reply), value_of(replies[way])
                self.assertNotEqual(new, old, way)
                self.assertEqual(repr(new), repr(without_missing(old, new, removable)), way)
