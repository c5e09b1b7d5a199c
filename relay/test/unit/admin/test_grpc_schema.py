"""Tests that the admin API's protobuf schema stays compatible, and that values convert in both directions."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path
from typing import Any

import msgspec
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from grpc_tools import protoc
from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.grpc import schema
from relay.admin.grpc.convert import ProtobufConverter
from relay.admin.schema import channels, messages, tokens
from relay.dialects.relay_grpc import GrpcFrames
from relay.errors import BadBody, FrameTooLarge
from relay.test.support.requirements import require
from relay.test.support.strategies import messages as any_message
from relay.test.support.strategies import runs
from relay.test.tools.make_proto import PROTO, RECORD, broken, declared
from relay.wire import grpc_frames, kinds
from relay.wire.grpc_lengths import PREFIX, add_length_prefix
from relay.wire.message import Message
from relay.wire.protobuf import GeneratedClasses, descriptor, text

REGENERATE_HINT = "`python -m relay.test.tools.make_proto` writes it"


class SchemaTests(SynchronousTestCase):
    def test_released_schema_is_preserved(self):
        self.assertEqual(broken(json.loads(RECORD.read_text()), dict(declared(schema.build_proto_file()))), [])

    def test_reused_field_number_is_detected(self):
        now = {"Publish 1": "string channel = 1", "Publish 2": "string text = 2"}
        self.assertEqual(
            broken({"Publish 1": "string text = 1"}, now),
            ["Publish 1 was 'string text = 1' and is 'string channel = 1'"],
        )
        self.assertEqual(broken({"Publish 2": "string text = 2"}, now), [])

    def test_proto_file_matches_operation_table(self):
        require("checkout")
        if PROTO.parent.exists():
            self.assertEqual(PROTO.read_text("utf-8"), text(schema.build_proto_file()), REGENERATE_HINT)

    def test_protoc_agrees_with_reflection(self):
        with tempfile.TemporaryDirectory() as folder:
            (Path(folder) / "relay.proto").write_text(text(schema.build_proto_file()))
            output = Path(folder) / "made"
            self.assertEqual(protoc.main(["", f"-I{folder}", f"--descriptor_set_out={output}", "relay.proto"]), 0)
            (decoded,) = FileDescriptorSet.FromString(output.read_bytes()).file
        self.assertEqual(decoded, descriptor(schema.build_proto_file()))


class ValuesTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.classes = GeneratedClasses(schema.build_proto_file())
        self.values = ProtobufConverter(self.classes)

    def read(self, struct: Any, **fields: Any) -> Any:
        return self.values.make_decoder(struct)(self.classes[struct.__name__](**fields).SerializeToString())

    def test_requests_convert_with_defaults(self):
        self.assertEqual(self.read(channels.ListChannels), channels.ListChannels())
        decoded = self.read(messages.Publish, channel="a", body='{"n": 12345678901234567890}', metadata={"k": "v"})
        self.assertEqual(msgspec.json.encode(decoded.body), b'{"n": 12345678901234567890}')
        self.assertEqual(decoded.metadata, {"k": "v"})

        step = {"push": {"name": "x", "user": "ann", "level": 0}}
        self.assertEqual(
            self.read(messages.Batch, steps=[step]).steps,
            (messages.Step(push=messages.Push(name="x", user="ann", level=0)),),
        )
        self.assertEqual(self.read(messages.Batch).steps, ())

    def test_false_is_told_from_an_absent_field_whose_default_is_true(self):
        self.assertTrue(self.read(messages.Publish, channel="a").count)
        self.assertFalse(self.read(messages.Publish, channel="a", count=False).count)

    def test_invalid_messages_are_refused(self):
        for data, words in ((b"\xff", "relay.v1.Publish"), (b"\xa2\x01\x01a\xf8\x07\x01", "no field 127")):
            error = self.assertRaises(BadBody, self.values.make_decoder(messages.Publish), data)
            self.assertIn(words, str(error))
        error = self.assertRaises(BadBody, self.read, messages.Publish, channel="a", body="hello")
        self.assertIn("the field text", str(error))
        for fields in ({}, {"channel": "a.**"}, {"channel": "a", "ttl_ms": -1}, {"channel": "a", "codec": "x"}):
            self.assertRaises(msgspec.ValidationError, self.read, messages.Publish, **fields)

    def test_replies_convert_with_nested_values(self):
        seen = tokens.TokenSeen(valid=True, permissions={"publish": ("a", "b")})
        decoded = self.classes["TokenSeen"].FromString(self.values.make_encoder(tokens.TokenSeen)(seen))
        self.assertEqual((decoded.valid, list(decoded.permissions["publish"].texts)), (True, ["a", "b"]))
        called = self.values.make_encoder(messages.Called)(messages.Called(body={"a": None}))
        self.assertEqual(self.classes["Called"].FromString(called).body, '{"a":null}')


class FrameTests(SynchronousTestCase):
    @runs(100)
    @given(any_message(), st.integers(1, 50))
    def test_frames_round_trip_in_any_chunking(self, message: Message, step: int):
        message.kind = message.kind or kinds.EVENT
        data = grpc_frames.write(message)
        parser = GrpcFrames()
        decoded = [received for at in range(0, len(data), step) for received in parser.receive(data[at : at + step])]
        self.assertEqual((parser.failed, decoded), (None, [normalized(message)]))

    @runs(100)
    @given(st.binary(max_size=200))
    def test_garbage_gives_messages_or_one_error(self, data: bytes):
        parser = GrpcFrames()
        parser.receive(add_length_prefix(data))

    def test_long_name_fails_only_its_request(self):
        parser = GrpcFrames()
        data = grpc_frames.Frame(kind=kinds.PUBLISH, name="a" * 256, seq=7).SerializeToString()
        (message,) = parser.receive(add_length_prefix(data))
        self.assertEqual((message.seq, message.get(kinds.REFUSE)), (7, "the name has more than 255 bytes"))
        self.assertIsNone(parser.failed)

    def test_invalid_large_or_compressed_frames_are_refused(self):
        frame = grpc_frames.Frame
        for wrong in (
            frame(),
            frame(kind=kinds.PUBLISH, body="1", text="1"),
            frame(kind=kinds.PUBLISH, outcome="?"),
            frame(kind=300),
            frame(kind=kinds.PUBLISH, metadata={"": "a"}),
        ):
            parser = GrpcFrames()
            data = wrong.SerializeToString()
            self.assertEqual(parser.receive(add_length_prefix(data)), [])
            self.assertIsNotNone(parser.failed, wrong)

        parser = GrpcFrames()
        good = add_length_prefix(frame(kind=kinds.PUBLISH, name="a").SerializeToString())
        self.assertEqual([received.name for received in parser.receive(good + add_length_prefix(b"") + good)], ["a"])
        self.assertIsNotNone(parser.failed)

        parser = GrpcFrames(100)
        parser.receive(PREFIX.pack(False, 101))
        self.assertIsInstance(parser.failed, FrameTooLarge)

        parser = GrpcFrames()
        parser.receive(PREFIX.pack(True, 1))
        self.assertIn("compressed", str(parser.failed))


def normalized(message: Message) -> Message:
    """Return ``message`` as it is received, without empty maps, empty lists or unknown flags."""
    fields = {number: value for number, value in (message.fields or {}).items() if value not in ({}, ())}
    known_flags = sum(kinds.FLAGS)
    return msgspec.structs.replace(message, fields=fields or None, flags=message.flags & known_flags)
