"""Tests for converting message bodies to handler arguments, and results to bodies."""

from __future__ import annotations

import inspect
from typing import Any

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from relay.app import Context, Reply, route
from relay.app.arguments import ArgumentDecoder
from relay.errors import BadBody, FilterError, InternalError
from relay.test.support.fixtures.app import AppTestCase, Point
from relay.wire import kinds
from relay.wire.message import Message


@route("")
class Bodies:
    def nothing(self) -> str:
        return "nothing"

    def raw(self, body: bytes) -> bytes:
        return body[::-1]

    def text(self, body: str) -> str:
        return body.upper()

    def point(self, point: Point) -> Point:
        return Point(point.y, point.x)

    def numbers(self, numbers: list[int]) -> int:
        return sum(numbers)

    def anything(self, value: Any) -> str:
        return type(value).__name__

    def default(self, value: int = 7) -> int:
        return value

    def several(self, x: int, y: int = 2, *, tags: list[str] = []) -> list[Any]:  # noqa: B006 - as an application may
        return [x, y, tags]

    def context(self, ctx: Context, x: int) -> list[Any]:
        return [ctx.user, ctx.route, ctx.metadata, x]

    def named(self, *, body: bytes) -> bytes:
        return body

    def spare(self, body: bytes = b"spare") -> bytes:
        return body

    def untyped(self, ctx, x):
        return [ctx.user, x]

    def maybe(self, x: int | None = None) -> int | None:
        return x

    def mutable_reply(self) -> Reply:
        return Reply(bytearray(b"\x01"))

    def text_reply(self) -> Reply:
        return Reply("text")

    def reply(self) -> Reply:
        return Reply(b"\x01", kinds.CBOR, {"k": "v"})

    def unwritable(self) -> object:
        return object()


class BodyTests(AppTestCase):
    def setUp(self):
        super().setUp()
        self.app.add(Bodies())

    def test_single_parameter_gets_whole_body(self):
        self.assertEqual(self.result("point", {"x": 1, "y": 2}), {"x": 2, "y": 1})
        self.assertEqual(self.result("numbers", [1, 2, 3]), 6)
        self.assertEqual(self.result("anything", {"a": 1}), "dict")
        self.assertEqual(self.result("default", 5), 5)
        self.assertEqual(self.result("default"), 7)
        self.assertEqual(self.result("maybe", None), None)
        self.assertEqual(self.result("nothing", {"not": "looked at"}), "nothing")

    def test_parameters_are_read_from_object_keys(self):
        self.assertEqual(self.result("several", {"x": 1}), [1, 2, []])
        self.assertEqual(self.result("several", {"x": 1, "y": 3, "tags": ["a"], "z": 0}), [1, 3, ["a"]])
        self.assertEqual(self.result("context", 5), ["ann", "context", {}, 5])
        self.assertEqual(self.result("untyped", 5), ["ann", 5])

    def test_msgpack_caller_gets_msgpack(self):
        body = msgspec.msgpack.encode({"x": 1, "y": 2})
        for name, expected in [("point", {"x": 2, "y": 1}), ("several", [1, 2, []])]:
            reply, codec, _ = self.call(name, body, kinds.MSGPACK).replies[0]
            self.assertEqual((msgspec.msgpack.decode(reply), codec), (expected, kinds.MSGPACK))

    @given(
        st.sampled_from([name for name, _ in inspect.getmembers(Bodies, inspect.isfunction) if name != "unwritable"]),
        st.one_of(st.binary(max_size=6), st.sampled_from([b"", b"5", b'"ab"', b'{"x": 1, "y": 2}', b"[1]", b"null"])),
        st.integers(0, 5),
    )
    def test_positional_call_matches_reference(self, name: str, body: bytes, codec: int) -> None:
        function = getattr(Bodies(), name)
        arguments = ArgumentDecoder(function, Context, name)
        context: Any = Context(self.app, self.session, Message(kinds.PULL), name)

        def outcome(call: Any) -> tuple[str, Any]:
            try:
                return "result", call()
            except BadBody as error:
                return "error", str(error)

        plain = outcome(lambda: function(**arguments.read(body, codec, context)))
        fast = outcome(lambda: arguments.call(function, body, codec, context))
        self.assertEqual(repr(fast), repr(plain))

    def test_bytes_and_str_parameters_are_converted(self):
        self.assertEqual(self.call("raw", b"\x00\xff", kinds.RAW).replies, [(b"\xff\x00", kinds.RAW, False)])
        self.assertEqual(self.call("raw", b"[1]", kinds.JSON).replies, [(b"]1[", kinds.RAW, False)])
        self.assertEqual(self.call("text", b"ab", kinds.TEXT).replies, [(b"AB", kinds.TEXT, False)])
        self.assertEqual(self.call("text", b"ab", kinds.RAW).replies, [(b"AB", kinds.TEXT, False)])
        self.assertEqual(self.call("text", b'"ab"', kinds.JSON).replies, [(b'"AB"', kinds.JSON, False)])
        self.assertEqual(self.call("text").replies, [(b"", kinds.TEXT, False)])
        self.assertEqual(self.call("raw").replies, [(b"", kinds.RAW, False)])
        self.assertEqual(self.call("anything", b"x", kinds.RAW).replies[0][0], b"bytes")

    def test_mismatched_body_is_bad_body(self):
        for name, body, codec in [
            ("point", b"{", kinds.JSON),
            ("point", b"", kinds.JSON),
            ("point", b'{"x": "1"}', kinds.JSON),
            ("point", b"[" * 100_000, kinds.JSON),
            ("point", b"\xc1", kinds.MSGPACK),
            ("point", b"x", kinds.RAW),
            ("point", b"x", kinds.TEXT),
            ("point", b"x", kinds.CBOR),
            ("several", b"", kinds.JSON),
            ("several", b"[1]", kinds.JSON),
            ("several", b"x", kinds.TEXT),
            ("text", b"\xff", kinds.TEXT),
            ("text", b"5", kinds.JSON),
            ("text", b'"\xff"', kinds.JSON),
        ]:
            answer = self.call(name, body, codec)
            self.assertIsInstance(answer.error, BadBody, (name, body[:9], codec))
            self.assertEqual(answer.replies, [])
        self.assertEqual(sum(self.app.errors.values()), 0)

    def test_reply_sets_codec_and_metadata(self):
        answer = self.call("reply")
        self.assertEqual(answer.replies, [(b"\x01", kinds.CBOR, False)])
        self.assertEqual(answer.fields, [{kinds.METADATA: {"k": "v"}}])

    def test_reply_with_a_bytearray_is_sent_as_bytes(self):
        [(body, _, _)] = self.call("mutable_reply").replies
        self.assertEqual((type(body), body), (bytes, b"\x01"))

    def test_reply_with_a_text_is_reported(self):
        self.assertIsInstance(self.call("text_reply").error, InternalError)
        [failure] = self.flushLoggedErrors(TypeError)
        self.assertEqual(str(failure.value), "the body of a Reply must be bytes, not str; encode it first")

    def test_unencodable_result_is_internal_error(self):
        self.assertIsInstance(self.call("unwritable").error, InternalError)
        self.assertEqual(len(self.flushLoggedErrors(TypeError)), 1)

    def test_filtered_body_is_not_read_as_plain(self):
        answer = self.call("raw", b"x", fields={kinds.FILTERS: (1,)})
        self.assertIsInstance(answer.error, FilterError)


class WampArgumentTests(AppTestCase):
    def test_args_and_kwargs_map_to_parameters(self):
        bodies = Bodies()
        for function, body, expected in (
            (bodies.several, b'{"args":[1,5],"kwargs":{"tags":["a"]}}', [1, 5, ["a"]]),
            (bodies.several, b'{"args":[],"kwargs":{"x":1}}', [1, 2, []]),
            (bodies.numbers, b'{"args":[1,2,3],"kwargs":{}}', 6),
            (bodies.point, b'{"args":[],"kwargs":{"x":1,"y":2}}', Point(2, 1)),
        ):
            arguments = ArgumentDecoder(function, Context, "test")
            self.assertEqual(arguments.call(function, body, kinds.WAMP, None), expected)
            for wrong in (b'{"args":[1,2,3,4],"kwargs":{"z":{}}}', b"[]"):
                with self.assertRaises(BadBody):
                    arguments.call(function, wrong, kinds.WAMP, None)
