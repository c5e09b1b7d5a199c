"""Compares the C frame codec (``relay/wire/_plain.c``) with the pure Python one in ``relay.wire.binary``."""

from __future__ import annotations

import contextlib
import itertools
import struct
import sys
import tracemalloc
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest import mock

from hypothesis import example, given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import RelayError
from relay.test.support.requirements import require
from relay.wire import binary, kinds, speedups, websocket
from relay.wire.binary import BinaryDecoder, encode_frame, encode_stream, encode_websocket
from relay.wire.message import Message, Sender
from relay.wire.websocket import WebSocketMachine, client_frame

HEADER = struct.Struct(">IBBHIBBH")


def frame_of(
    kind: int, codec: int, flags: int, seq: int, name: bytes, fields: bytes, body: bytes, length_error: int
) -> bytes:
    """Build a frame whose length field is off by ``length_error``."""
    length = max(0, min(0xFFFFFFFF, 12 + len(name) + len(fields) + len(body) + length_error))
    return HEADER.pack(length, kind, codec, flags, seq, len(name), 0, len(fields)) + name + fields + body


names = st.one_of(st.text(max_size=8).map(str.encode), st.binary(max_size=8), st.just(b"n" * 255))
single_fields = st.builds(
    lambda number, value: bytes((number,)) + len(value).to_bytes(2) + value,
    st.sampled_from([0, kinds.FROM_USER, kinds.FROM_SESSION, kinds.DEADLINE_MS, kinds.METADATA, 127, 0x82]),
    st.one_of(st.text(max_size=2).map(str.encode), st.binary(max_size=9)),
)
sections = st.lists(single_fields, max_size=3).map(b"".join)
frames = st.builds(
    frame_of,
    st.integers(0, 255),
    st.integers(0, 255),
    st.one_of(st.integers(0, 255), st.integers(0, 0xFFFF)),
    st.integers(0, 0xFFFFFFFF),
    names,
    st.one_of(st.just(b""), sections, sections.map(lambda section: section[:-1]), st.binary(max_size=6)),
    st.binary(max_size=40),
    st.sampled_from([0, 0, 0, 0, 0, 0, -1, 1, -13, 2**31, 2**32]),
)
streams = st.lists(st.one_of(frames, frames, frames, st.binary(max_size=20)), max_size=6).map(b"".join)
payloads = st.one_of(
    st.binary(max_size=20), st.text(max_size=9).map(str.encode), st.sampled_from([125, 126, 65_535, 65_536]).map(bytes)
)
masked = st.builds(client_frame, st.sampled_from([1, 1, 2, 2, 2, 0, 9]), payloads, st.binary(min_size=4, max_size=4))
NOT_SHORTEST = b"\x82\xfe\x00\x01mask!", b"\x82\xff" + (126).to_bytes(8) + bytes(130), b"\x82\xff" + b"\xff" * 12
websockets = st.lists(
    st.one_of(
        masked,
        masked,
        masked,
        masked.map(lambda frame: bytes([frame[0] & 0x7F]) + frame[1:]),
        st.sampled_from(NOT_SHORTEST),
        st.binary(max_size=12),
    ),
    max_size=5,
).map(b"".join)


def reference_take(data: bytes, at: int, length_max: int, make: Callable[..., Any], messages: list[Any]) -> int:
    """A reference implementation of ``take``."""
    while len(data) - at >= 16:
        length, kind, codec, flags, seq, name_bytes, _, field_bytes = HEADER.unpack_from(data, at)
        end = at + 4 + length
        name_at = at + 16
        body_at = at + 16 + name_bytes
        if end > len(data) or length > length_max or body_at > end or flags > 0xFF or field_bytes:
            break
        try:
            name = data[name_at:body_at].decode()
        except UnicodeDecodeError:
            break
        messages.append(make(kind, name, data[body_at:end], codec, flags, seq))
        at = end
    return at


def outcome(call: Callable[[], Any]) -> tuple[str, Any]:
    """Return the result of ``call``, or the type and text of its error."""
    try:
        return "result", call()
    except RelayError as error:
        return type(error).__name__, str(error)


class StrSubclass(str):
    """A string whose type is not exactly ``str``."""


class PlainTests(SynchronousTestCase):
    def setUp(self) -> None:
        require("extensions")
        self.take = speedups.take
        self.frame: Callable[..., bytes | None] = speedups.frame

    @settings(max_examples=500)
    @given(streams, st.integers(0, 30), st.sampled_from([-1, 0, 12, 30, 1 << 20, sys.maxsize]))
    def test_frame_parsing_matches_python(self, data: bytes, at: int, length_max: int) -> None:
        at = min(at, len(data))
        decoded: list[Message] = []
        expected: list[Message] = []
        end = self.take(data, at, length_max, Message, decoded)
        self.assertEqual(end, reference_take(data, at, length_max, Message, expected))
        self.assertEqual(decoded, expected)

    @settings(max_examples=300)
    @given(streams, st.lists(st.integers(0, 200), max_size=6), st.sampled_from([16, 60, 1 << 20]))
    def test_decoder_matches_python(self, data: bytes, cuts: list[int], length_max: int) -> None:
        edges = [0, *sorted(min(cut, len(data)) for cut in cuts), len(data)]

        def decoded() -> tuple[Any, ...]:
            decoder = BinaryDecoder(length_max)
            decoded = []
            for start, stop in itertools.pairwise(edges):
                if decoder.failed is None:
                    decoded.append(decoder.receive(data[start:stop]))
            return decoded, type(decoder.failed), str(decoder.failed), bytes(decoder.held)

        compiled = decoded()
        with mock.patch.object(binary, "compiled_take", None):
            self.assertEqual(compiled, decoded())

    @settings(max_examples=500)
    @given(
        st.builds(
            Message,
            kind=st.one_of(st.integers(-1, 256), st.sampled_from([True, 2**63, -(2**70), None, 1.5])),
            codec=st.one_of(st.integers(0, 255), st.sampled_from([256, -1, 2**64])),
            flags=st.one_of(st.integers(0, 0xFFFF), st.sampled_from([0x10000, -1])),
            seq=st.one_of(st.integers(0, 0xFFFFFFFF), st.sampled_from([2**32, -1])),
            name=st.one_of(
                st.text(max_size=12), st.sampled_from(["\ud800", "ü" * 127, "ü" * 128, StrSubclass("odd"), "\0"])
            ),
            body=st.binary(max_size=30),
            fields=st.one_of(
                st.sampled_from([None, None, {}, {kinds.TTL_MS: 5}, {kinds.OFFSET: 1, kinds.TTL_MS: 5}]),
                st.dictionaries(
                    st.sampled_from([kinds.REACHED, kinds.OFFSET, kinds.EPOCH, kinds.RECEIVED]),
                    st.one_of(
                        st.integers(0, 2**64 - 1),
                        st.integers(0, 300),
                        st.text(max_size=20),
                        st.sampled_from(
                            [-1, 2**64, True, None, 1.5, "\ud800", StrSubclass("odd"), "e" * 0x10000, b"e"]
                        ),
                    ),
                ),
                st.builds(
                    lambda reached, offset, epoch: {**reached, kinds.OFFSET: offset, kinds.EPOCH: epoch},
                    st.sampled_from([{}, {kinds.REACHED: 0}, {kinds.REACHED: 300}]),
                    st.integers(0, 2**64),
                    st.one_of(st.text(max_size=20), st.just("e" * 0xFFF0)),
                ),
            ),
            sender=st.sampled_from(
                [
                    None,
                    None,
                    Sender("r", "u", "s"),
                    Sender("r", "u", "s", "", b"\x06\x00\x01u", b""),
                    Sender("r", "u", "s", "", bytes(0x10000), b""),
                ]
            ),
        )
    )
    @example(Message(1, "n", bytearray(b"x")))  # type: ignore[arg-type]  # what is not exactly bytes
    def test_encoder_matches_python(self, message: Message) -> None:
        for encode in (encode_stream, encode_frame, encode_websocket):
            compiled = outcome(partial(encode, message))
            with mock.patch.object(binary, "compiled_frame", None):
                self.assertEqual(compiled, outcome(partial(encode, message)))

    def test_sizes_in_a_websocket(self) -> None:
        """The sizes are at the boundaries between WebSocket's length encodings."""
        for size in (125, 126, 65_535, 65_536):
            message = Message(kinds.EVENT, "", bytes(size - 12))
            self.assertEqual(encode_websocket(message), websocket.server_frame(websocket.BINARY, encode_frame(message)))

    @settings(max_examples=200)
    @given(websockets, st.lists(st.integers(0, 200), max_size=3), st.sampled_from([10, 125, 1 << 20]))
    def test_websocket_parser_matches_python(self, data: bytes, cuts: list[int], size_max: int) -> None:
        edges = [0, *sorted(min(cut, len(data)) for cut in cuts), len(data)]

        def read() -> tuple[Any, ...]:
            machine = WebSocketMachine(True, size_max)
            decoded = [machine.receive(data[at:to]) for at, to in itertools.pairwise(edges) if machine.failed is None]
            return decoded, str(machine.failed), machine.close_code, machine.owed()

        compiled = read()
        with mock.patch.multiple(websocket, compiled_mask=None, compiled_messages=None):
            self.assertEqual(compiled, read())

    def test_usual_messages_are_compiled(self) -> None:
        message = Message(kinds.PULL, "a.b", b"body", kinds.TEXT, kinds.MORE, 7)
        data = self.frame(kinds.PULL, kinds.TEXT, kinds.MORE, 7, "a.b", b"body", None, None)
        decoded: list[Message] = []
        assert data is not None
        self.assertEqual((self.take(data * 3, 0, 100, Message, decoded), decoded), (len(data) * 3, [message] * 3))
        for position in (
            {kinds.OFFSET: 70_000, kinds.EPOCH: "e"},
            {kinds.REACHED: 3, kinds.OFFSET: 1, kinds.EPOCH: "e"},
        ):
            self.assertIsNotNone(self.frame(kinds.EVENT, 0, 0, 0, "a.b", b"body", b"\x06\x00\x01u", position))

    def test_wrong_arguments_raise_type_error(self) -> None:
        take: Any = self.take
        frame: Any = self.frame
        wrong: tuple[Any, ...]
        for wrong in ((), (bytearray(b"x"), 0, 1, Message, []), (b"", 0, 1, Message, ()), (b"", "0", 1, Message, [])):
            self.assertRaises(TypeError, take, *wrong)
        self.assertRaises(TypeError, frame, 1, 2)
        for at in (-1, 1, 5):
            self.assertRaises(ValueError, take, b"", at, 1, Message, [])
        self.assertRaises(OverflowError, take, b"", 2**70, 1, Message, [])

    def test_an_error_of_make_is_raised(self) -> None:
        data = frame_of(1, 0, 0, 0, b"", b"", b"", 0)
        decoded: list[Any] = []

        def make(*fields: Any) -> Any:
            if decoded:
                raise ZeroDivisionError
            return fields

        self.assertRaises(ZeroDivisionError, self.take, data * 3, 0, 100, make, decoded)
        self.assertEqual(decoded, [(1, "", b"", 0, 0, 0)])

    def test_no_references_leak(self) -> None:
        good = frame_of(18, 200, 0xFF, 2**31, b"name", b"", b"body" * 100, 0)
        cases = (good * 2, good + good[:-1], frame_of(1, 0, 0, 0, b"\xff", b"", b"", 0), good + b"\xff" * 20)
        body = b"body" * 100
        name = "näme" * 2

        def fail(*_: Any) -> Any:
            raise ZeroDivisionError

        def exercise() -> None:
            wrong: tuple[Any, ...]
            for data in cases:
                self.take(data, 0, 1 << 20, Message, [])
                for wrong in ((data, 0, 1 << 20, fail, []), (data, -1, 1, Message, [])):
                    with contextlib.suppress(ZeroDivisionError, ValueError):
                        self.take(*wrong)
            fields: Any
            for fields in (
                (18, 1, 1, 1, name, body, None, None),
                (18, 1, 1, 1, name, body, body, {kinds.REACHED: 2**40, kinds.OFFSET: 2**40, kinds.EPOCH: name}),
                (18, 1, 1, 1, name, body, body, {kinds.OFFSET: 1, kinds.EPOCH: "\ud800"}),
                (18, 1, 1, 1, name, body, name, {kinds.EPOCH: 1}),
                (256, 1, 1, 1, name, body, None, None),
                (1, 1, 1, 1, "\ud800", body, None, None),
            ):
                self.frame(*fields)

        exercise()
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        counts = [sys.getrefcount(value) for value in (*cases, body, name, Message)]
        before = tracemalloc.get_traced_memory()[0]
        for _ in range(500):
            exercise()
        self.assertLess(tracemalloc.get_traced_memory()[0] - before, 20_000)
        self.assertEqual([sys.getrefcount(value) for value in (*cases, body, name, Message)], counts)


class ChoiceTests(SynchronousTestCase):
    def test_relay_pure_or_other_version_disables_extension(self) -> None:
        with mock.patch.dict("os.environ", {"RELAY_PURE": "1"}):
            self.assertIsNone(speedups.import_extension("relay.wire._plain", speedups.VERSION))
        self.assertIsNone(speedups.import_extension("relay.wire._plain", 0))
        self.assertIsNone(speedups.import_extension("relay.wire._missing", speedups.VERSION))

    def test_everything_works_without_extension(self) -> None:
        with mock.patch.multiple(binary, compiled_take=None, compiled_frame=None):
            message = Message(kinds.PUSH, "n", b"b")
            self.assertEqual(BinaryDecoder().receive(encode_stream(message)), [message])
