"""Tests for the binary encoding: round trips, arbitrary chunking, garbage and limits."""

from __future__ import annotations

import tracemalloc

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import TestCase

from relay.errors import BadBody, BadName, FrameTooLarge, RemoteProtocolError
from relay.test.support.strategies import chunks, cut_places, messages, mutated, runs
from relay.test.tools.check_vectors import plain
from relay.wire import kinds
from relay.wire.binary import BinaryDecoder, decode_frame, encode_frame, encode_stream, is_loose_frame, stamp
from relay.wire.kinds import PREFACE
from relay.wire.message import Message, Sender, is_loose


def received(decoder: BinaryDecoder, pieces: list[bytes]) -> tuple[list[Message], str]:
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
    offset = 0
    while offset + 4 <= len(data):
        length = int.from_bytes(data[offset : offset + 4])
        if length > limit:
            return decoded, "too_large"
        if length < 12:
            return decoded, "protocol"
        header = data[offset + 4 : offset + 16]
        if len(header) == 12 and 12 + header[8] + int.from_bytes(header[10:12]) > length:
            return decoded, "protocol"
        if offset + 4 + length > len(data):
            break
        try:
            decoded.append(decode_frame(data[offset + 4 : offset + 4 + length]))
        except RemoteProtocolError as error:
            return decoded, error.label
        offset += 4 + length
    return decoded, ""


streams = st.lists(messages().map(encode_stream), max_size=4).map(b"".join)


class FrameTests(TestCase):
    @given(messages(), st.booleans(), st.booleans())
    def test_header_alone_shows_if_frame_is_droppable(self, message: Message, is_unreliable: bool, has_seq: bool):
        message.flags = message.flags | kinds.UNRELIABLE if is_unreliable else message.flags & ~kinds.UNRELIABLE
        message.seq = message.seq if has_seq else 0
        frame = encode_frame(message)
        self.assertEqual(is_loose_frame(frame), is_loose(decode_frame(frame)))
        self.assertFalse(is_loose_frame(frame[:11]))

    @given(messages())
    @runs(150)
    def test_a_frame_comes_back_as_the_same_message(self, message: Message) -> None:
        self.assertEqual(decode_frame(encode_frame(message)), message)

    @given(messages(), st.binary(max_size=9), st.binary(max_size=9))
    @runs(50)
    def test_a_frame_may_stand_inside_other_bytes(self, message: Message, before: bytes, after: bytes) -> None:
        frame = encode_frame(message)
        inside = before + frame + after
        self.assertEqual(decode_frame(inside, len(before), len(before) + len(frame)), message)

    @given(messages())
    @runs(50)
    def test_a_stream_frame_is_the_length_and_the_frame(self, message: Message) -> None:
        frame = encode_frame(message)
        self.assertEqual(encode_stream(message), len(frame).to_bytes(4) + frame)

    @given(st.one_of(st.binary(max_size=60), mutated(messages().map(encode_frame))))
    @runs(400)
    def test_garbage_is_a_protocol_error_and_nothing_else(self, data: bytes) -> None:
        try:
            message = decode_frame(data)
        except RemoteProtocolError:
            return
        bare, _ = plain(message)
        bare.flags &= ~kinds.CRITICAL_FLAGS
        self.assertEqual(decode_frame(encode_frame(bare)), bare)

    def test_every_length_at_its_limits(self) -> None:
        """Each length field is set to 0, 1, its maximum, and one off its correct value."""
        sent = Message(kinds.PUSH, "name", b"body", 0, 0, 1, {kinds.METADATA: {"key": "value"}, kinds.USER: "ann"})
        stream = encode_stream(sent)
        # The offset and size of each length: the frame, name and fields, then the metadata, its key and its value.
        for offset, size in ((0, 4), (12, 1), (14, 2), (21, 2), (23, 1), (27, 2)):
            right = int.from_bytes(stream[offset : offset + size])
            largest = 256**size - 1
            for wrong in {0, 1, largest, largest - 1, right - 1, right + 1} - {right}:
                changed = stream[:offset] + wrong.to_bytes(size) + stream[offset + size :]
                decoded, label = received(BinaryDecoder(65_536), [changed])
                self.assertEqual((decoded, label), reference_decode(changed, 65_536))
                self.assertNotEqual(decoded, [sent])
        self.assertEqual(received(BinaryDecoder(65_536), [stream]), ([sent], ""))

    def test_what_must_be_refused_carries_a_sentence(self) -> None:
        """An unknown critical flag sets ``REFUSE`` to an error message. An unknown kind does not."""
        message = decode_frame(bytes.fromhex("20000100 00000005 00000000"))
        self.assertIn("0x0100", message.get(kinds.REFUSE))
        self.assertIsNone(decode_frame(bytes.fromhex("5a000000 00000005 00000000")).fields)

    def test_a_stamp_stands_in_for_what_the_client_wrote(self) -> None:
        """The server's sender fields replace any ``from_…`` fields that the client set."""
        sender = Sender("default", "ann", "n.1")
        sender = Sender("default", "ann", "n.1", binary=stamp(sender))
        written = Message(
            kinds.EVENT, "c", fields={kinds.FROM_USER: "eve", kinds.FROM_REALM: "x", kinds.TTL_MS: 5}, sender=sender
        )
        self.assertEqual(
            decode_frame(encode_frame(written)).fields,
            {kinds.FROM_USER: "ann", kinds.FROM_SESSION: "n.1", kinds.TTL_MS: 5},
        )

        bare = Message(kinds.EVENT, "c", sender=sender)
        self.assertEqual(decode_frame(encode_frame(bare)).fields, {kinds.FROM_USER: "ann", kinds.FROM_SESSION: "n.1"})

    def test_unencodable_message_raises_relay_error(self) -> None:
        wrong: list[tuple[Message, type[Exception]]] = [
            (Message(kinds.PUBLISH, "n" * 256), BadName),
            (Message(kinds.PUBLISH, "\ud800"), BadName),
            (Message(kinds.PUBLISH, seq=2**32), BadBody),
            (Message(256), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.TTL_MS: -1}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.TTL_MS: 2**64}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.TTL_MS: "5"}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.USER: 5}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.USER: "\ud800"}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.USER: "u" * 65_536}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.USER: "u" * 65_000, kinds.ROLE: "r" * 1000}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.ALL: False}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.OUTCOME: "maybe"}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.FILTERS: (1,) * 9}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.METADATA: {"": "x"}}), BadBody),
            (Message(kinds.PUBLISH, fields={kinds.METADATA: {"k" * 256: "x"}}), BadBody),
            (Message(kinds.PUBLISH, fields={100: b""}), BadBody),
        ]
        for message, error in wrong:
            self.assertRaises(error, encode_frame, message)
            self.assertRaises(error, encode_stream, message)


class StreamTests(TestCase):
    @given(streams, cut_places, st.booleans())
    @runs(150)
    def test_any_chunking_gives_the_same_messages(self, data: bytes, cuts: list[int], preface: bool) -> None:
        sent = PREFACE + data if preface else data
        decoded, label = received(BinaryDecoder(65_536, preface), chunks(sent, cuts))
        self.assertEqual((decoded, label), reference_decode(data, 65_536))

    @given(st.one_of(st.binary(max_size=80), mutated(streams)), cut_places)
    @runs(400)
    def test_garbage_gives_what_was_whole_and_one_failure(self, data: bytes, cuts: list[int]) -> None:
        decoded = received(BinaryDecoder(200, preface=False), chunks(data, cuts))
        self.assertEqual(decoded, reference_decode(data, 200))

    @given(streams)
    @runs(20)
    def test_byte_by_byte(self, data: bytes) -> None:
        single = [data[offset : offset + 1] for offset in range(len(data))]
        self.assertEqual(received(BinaryDecoder(65_536), single), reference_decode(data, 65_536))

    def test_a_wrong_preface_fails_at_its_first_wrong_byte(self) -> None:
        decoder = BinaryDecoder(1000, preface=True)
        self.assertEqual(decoder.receive(PREFACE[:2]), [])
        self.assertIsNone(decoder.failed)
        self.assertEqual(decoder.receive(b"X"), [])
        self.assertIsInstance(decoder.failed, RemoteProtocolError)

    def test_the_limit_may_be_raised_while_it_runs(self) -> None:
        large = encode_stream(Message(kinds.PUBLISH, body=bytes(5000)))
        decoder = BinaryDecoder(1000)
        self.assertEqual(len(decoder.receive(encode_stream(Message(20)))), 1)

        decoder.frame_bytes_max = 10_000
        self.assertEqual(len(decoder.receive(large)), 1)

        decoder.frame_bytes_max = 1000
        decoder.receive(large)
        self.assertIsInstance(decoder.failed, FrameTooLarge)

    def test_memory_is_bounded_by_the_frame(self) -> None:
        size = 60_000
        data = encode_stream(Message(kinds.PUBLISH, body=bytes(range(250)) * (size // 250)))
        for step in (1, 2):
            pieces = [data[offset : offset + step] for offset in range(0, len(data) - 5, step)]
            decoder = BinaryDecoder(65_536)
            tracemalloc.start()
            for piece in pieces:
                decoder.receive(piece)
            _, peak = tracemalloc.get_traced_memory()
            tracemalloc.stop()
            self.assertLess(peak, 3 * size)
            self.assertEqual([message.body for message in decoder.receive(data[len(pieces) * step :])], [data[16:]])
