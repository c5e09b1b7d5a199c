"""Tests for the JSON encoding: round trips, equivalence with the binary encoding, arbitrary chunking and garbage."""

from __future__ import annotations

import json
import tracemalloc
from typing import Any

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import TestCase

from relay.errors import BadBody, BadName, FrameTooLarge, RemoteProtocolError
from relay.test.support.strategies import chunks, cut_places, fields, messages, mutated, runs
from relay.wire import kinds
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.message import Fields, Message, Sender
from relay.wire.text import LineDecoder, decode_json, encode_json, encode_line, stamp_json


def normalized(message: Message, line: bool = False) -> Message:
    """Return ``message`` after a JSON round trip, which drops some white space from an inline body."""
    if message.codec == kinds.JSON and not message.get(kinds.FILTERS):
        try:
            message.body.decode()
            body = bytes(msgspec.json.decode(message.body, type=msgspec.Raw))
            if line and b"\n" in body:
                body = msgspec.json.format(body, indent=-1)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            return message
        return msgspec.structs.replace(message, body=body)
    return message


def received(decoder: LineDecoder, pieces: list[bytes]) -> tuple[list[Message], str]:
    """Feed ``pieces`` to ``decoder``, and return the messages and the label of its error, if any."""
    decoded: list[Message] = []
    for piece in pieces:
        decoded += decoder.receive(piece)
        if decoder.failed is not None:
            return decoded, decoder.failed.label
    return decoded, ""


def reference_decode(data: bytes, limit: int) -> tuple[list[Message], str]:
    """Decode a complete stream with a simple reference implementation."""
    decoded: list[Message] = []
    while data:
        line, end, data = data.partition(b"\n")
        if len(line) > limit:
            return decoded, "too_large"
        if end and line.strip():
            try:
                decoded.append(decode_json(line))
            except RemoteProtocolError as error:
                return decoded, error.label
    return decoded, ""


def mark_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build a JSON object whose key "" says whether any key was duplicated."""
    return {**dict(pairs), "": len(dict(pairs)) != len(pairs)}


json_values = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(), st.floats(allow_nan=False), st.text(max_size=8)),
    lambda children: st.one_of(
        st.lists(children, max_size=3), st.dictionaries(st.text(max_size=4), children, max_size=3)
    ),
    max_leaves=6,
)
keys = st.sampled_from(["kind", "seq", "name", "flags", "body", "text", "data", "codec", "user", "ttl_ms", "a:b", "!x"])


@st.composite
def objects(draw: st.DrawFn) -> bytes:
    """Generate objects with protocol keys, some duplicated or escaped, and arbitrary values."""
    valid_values: dict[str, Any] = {"kind": "publish", "seq": 3, "name": "a:b", "flags": ["more"], "user": "u:v"}
    pairs = ['"kind":"publish"'] if draw(st.booleans()) else []
    for key in draw(st.lists(keys, max_size=5)):
        value = valid_values.get(key) if draw(st.booleans()) else draw(json_values)
        name = json.dumps(key)
        if draw(st.integers(0, 9)) == 0:
            name = '"' + "".join(f"\\u{ord(char):04x}" for char in key) + '"'
        pairs.append(name + draw(st.sampled_from([":", " : "])) + json.dumps(value, ensure_ascii=draw(st.booleans())))
    return ("{" + ",".join(pairs) + "}").encode()


class ObjectTests(TestCase):
    @given(messages())
    @runs(150)
    def test_an_object_comes_back_as_the_same_message(self, message: Message) -> None:
        encoded = encode_json(message)
        self.assertEqual(decode_json(encoded), normalized(message))
        json.loads(encoded)

    @given(messages())
    @runs(150)
    def test_each_form_has_one_counterpart_in_the_other(self, message: Message) -> None:
        """Converting between the JSON and binary encodings is lossless."""
        frame = encode_frame(normalized(message))
        self.assertEqual(encode_frame(decode_json(encode_json(decode_frame(frame)))), frame)
        text = encode_json(message)
        self.assertEqual(encode_json(decode_frame(encode_frame(decode_json(text)))), text)

    @given(messages())
    @runs(150)
    def test_a_line_has_one_line_end(self, message: Message) -> None:
        line = encode_line(message)
        self.assertEqual(line.index(b"\n"), len(line) - 1)
        self.assertEqual(decode_json(line), normalized(message, line=True))

    @given(objects())
    @runs(300)
    def test_a_doubled_key_is_never_overlooked(self, data: bytes) -> None:
        is_doubled = json.loads(data, object_pairs_hook=mark_duplicates)[""]
        try:
            decode_json(data)
        except RemoteProtocolError as error:
            if not is_doubled:
                self.assertNotEqual(str(error), "a key is given twice")
        else:
            self.assertFalse(is_doubled)

    def test_a_deadline_of_zero_is_kept(self) -> None:
        self.assertEqual(decode_json(b'{"kind":"pull","deadline_ms":0}').fields, {kinds.DEADLINE_MS: 0})

    def test_a_malformed_or_doubled_deadline_is_refused(self) -> None:
        for value in (b"-1", b'"1"', b"null", b"%d" % 2**64, b'1,"deadline_ms":2', b'1,"!deadline_ms":2'):
            self.assertRaises(RemoteProtocolError, decode_json, b'{"kind":"pull","deadline_ms":%b}' % value)

    @given(fields(3), st.binary(max_size=8))
    @runs(100)
    def test_the_fast_path_agrees_with_the_complete_one(self, extra: Fields | None, body: bytes) -> None:
        """An ignored key forces the slow path."""
        message = Message(kinds.PUBLISH, "room.1", body, kinds.TEXT, 0, 7, extra)
        text = encode_json(message)
        self.assertEqual(decode_json(text), decode_json(text[:-1] + b',"ignored":[{"a":":"}]}'))

    @given(st.one_of(st.binary(max_size=60), mutated(messages().map(encode_json)), mutated(objects())))
    @runs(300)
    def test_garbage_is_a_protocol_error_and_nothing_else(self, data: bytes) -> None:
        try:
            message = decode_json(data)
        except RemoteProtocolError:
            return
        encode_frame(message)
        json.loads(encode_json(message))

    def test_names_that_are_not_known_make_the_frame_refused(self) -> None:
        for text in (
            '{"kind":"teleport"}',
            '{"kind":"publish","flags":["sideways"]}',
            '{"kind":"publish","codec":"sideways","data":""}',
            '{"kind":"publish","filters":["gzip","sideways"],"data":""}',
            '{"kind":"publish","!sideways":null}',
        ):
            refusal = decode_json(text.encode()).get(kinds.REFUSE)
            self.assertIn("teleport" if "teleport" in text else "sideways", refusal)

    def test_deep_nesting_does_no_harm(self) -> None:
        """A deeply nested body is sent as base64, and refused if it arrives inline."""
        for depth in (200, 750, 5000, 100_000):
            message = Message(kinds.PUBLISH, body=b"[" * depth + b"]" * depth, codec=kinds.JSON)
            encoded = encode_json(message)
            self.assertEqual(b'"body"' in encoded, depth == 200)
            self.assertEqual(decode_json(encoded), message)
        depth = 500_000  # Python parses as deeply as the C stack allows.
        self.assertRaises(
            RemoteProtocolError, decode_json, b'{"kind":"publish","body":%b}' % (b"[" * depth + b"]" * depth)
        )

    def test_brackets_in_strings_are_not_deep(self):
        body = json.dumps(["\\", '"' + "[" * 2000]).encode()
        self.assertIn(b'"body"', encode_json(Message(kinds.PUBLISH, body=body, codec=kinds.JSON)))

    def test_long_arrays_are_not_deep(self) -> None:
        message = Message(kinds.PUBLISH, body=b"[" + b"[],{}," * 2000 + b"1]", codec=kinds.JSON)
        self.assertIn(b'"body":[[],{}', encode_json(message))
        self.assertEqual(decode_json(encode_json(message)), message)

    def test_fields_too_long_for_the_binary_form_are_refused(self) -> None:
        for extra in ({"user": "u" * 65_536}, {"user": "u" * 40_000, "role": "r" * 40_000}):
            self.assertRaises(RemoteProtocolError, decode_json, json.dumps({"kind": "push", **extra}).encode())
        large = json.dumps({"kind": "push", "user": "u" * 60_000, "body": "b" * 60_000}).encode()
        self.assertEqual(len(decode_json(large).get(kinds.USER)), 60_000)

    def test_a_stamp_stands_in_for_what_the_client_wrote(self) -> None:
        """The server's sender fields replace any ``from_…`` fields that the client set."""
        sender = Sender("default", "ann", "n.1", "phone")
        sender = Sender("default", "ann", "n.1", "phone", json=stamp_json(sender))
        written = Message(kinds.EVENT, "c", fields={kinds.FROM_USER: "eve", kinds.TTL_MS: 5}, sender=sender)
        self.assertEqual(
            decode_json(encode_json(written)).fields,
            {kinds.FROM_USER: "ann", kinds.FROM_SESSION: "n.1", kinds.FROM_DEVICE: "phone", kinds.TTL_MS: 5},
        )

    def test_unencodable_message_raises_relay_error(self) -> None:
        wrong: list[tuple[Message, type[Exception]]] = [
            (Message(kinds.PUBLISH, "n" * 256), BadName),
            (Message(kinds.PUBLISH, "\ud800"), BadName),
            (Message(kinds.PUBLISH, fields={kinds.TTL_MS: -1}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.TTL_MS: True}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.TTL_MS: 2**64}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.USER: 5}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.USER: "\ud800"}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.ALL: False}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.OUTCOME: "maybe"}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.FILTERS: (1,) * 9}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.METADATA: {"": "x"}}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.MESSAGE_ID: "text"}), BadBody),
            (Message(kinds.PUBLISH, fields={100: b""}), BadBody),
        ]
        for message, error in wrong:
            self.assertRaises(error, encode_json, message)
            self.assertRaises(error, encode_line, message)


class LineTests(TestCase):
    streams = st.lists(st.one_of(messages().map(encode_line), st.sampled_from([b"\n", b"\r\n", b" \n"])), max_size=4)

    @given(streams.map(b"".join), cut_places)
    @runs(150)
    def test_any_chunking_gives_the_same_messages(self, data: bytes, cuts: list[int]) -> None:
        self.assertEqual(received(LineDecoder(1_000_000), chunks(data, cuts)), reference_decode(data, 1_000_000))

    @given(st.one_of(st.binary(max_size=80), mutated(streams.map(b"".join))), cut_places)
    @runs(300)
    def test_garbage_gives_what_was_whole_and_one_failure(self, data: bytes, cuts: list[int]) -> None:
        self.assertEqual(received(LineDecoder(150), chunks(data, cuts)), reference_decode(data, 150))

    def test_a_line_that_never_ends_is_cut_off(self) -> None:
        decoder = LineDecoder(50_000)
        tracemalloc.start()
        fed = 0
        while decoder.failed is None:
            decoder.receive(b"xy")
            fed += 2
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        self.assertEqual(fed, 50_002)
        self.assertIsInstance(decoder.failed, FrameTooLarge)
        self.assertLess(peak, 3 * 50_000)

    def test_the_limit_may_be_raised_while_it_runs(self) -> None:
        line = encode_line(Message(kinds.PUBLISH, body=b"x" * 500))
        decoder = LineDecoder(100)
        decoder.receive(line[:50])
        decoder.frame_bytes_max = 2000
        self.assertEqual(len(decoder.receive(line[50:])), 1)
