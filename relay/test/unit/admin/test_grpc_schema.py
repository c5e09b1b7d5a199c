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
from relay.test.support.strategies import messages as any_message
from relay.test.support.strategies import runs
from relay.test.tools.make_proto import PROTO, RECORD, broken, declared
from relay.wire import grpc_frames, kinds
from relay.wire.grpc_lengths import PREFIX, framed
from relay.wire.message import Message
from relay.wire.protobuf import GeneratedClasses, descriptor, text

AGAIN = "`python -m relay.test.tools.make_proto` writes it"


class SchemaTests(SynchronousTestCase):
    """The ``.proto`` file."""

    def test_released_schema_is_preserved(self):
        """Methods, fields and numbers that programs were generated with are what they were; there may be more."""
        self.assertEqual(broken(json.loads(RECORD.read_text()), dict(declared(schema.file()))), [])

    def test_reused_field_number_is_detected(self):
        """A number that means something else is found, whatever the field's name."""
        now = {"Publish 1": "string channel = 1", "Publish 2": "string text = 2"}
        self.assertEqual(
            broken({"Publish 1": "string text = 1"}, now),
            ["Publish 1 was 'string text = 1' and is 'string channel = 1'"],
        )
        self.assertEqual(broken({"Publish 2": "string text = 2"}, now), [])

    def test_proto_file_matches_operation_table(self):
        """docs/relay.proto is what the table says."""
        if PROTO.parent.exists():
            self.assertEqual(PROTO.read_text("utf-8"), text(schema.file()), AGAIN)

    def test_protoc_agrees_with_reflection(self):
        """protoc reads from the text what the node tells by reflection."""
        with tempfile.TemporaryDirectory() as folder:
            (Path(folder) / "relay.proto").write_text(text(schema.file()))
            made = Path(folder) / "made"
            self.assertEqual(protoc.main(["", f"-I{folder}", f"--descriptor_set_out={made}", "relay.proto"]), 0)
            (found,) = FileDescriptorSet.FromString(made.read_bytes()).file
        self.assertEqual(found, descriptor(schema.file()))


class ValuesTests(SynchronousTestCase):
    """Requests and replies."""

    def setUp(self) -> None:
        self.classes = GeneratedClasses(schema.file())
        self.values = ProtobufConverter(self.classes)

    def read(self, struct: Any, **fields: Any) -> Any:
        """A request, by way of its message."""
        return self.values.reader(struct)(self.classes[struct.__name__](**fields).SerializeToString())

    def test_requests_convert_with_defaults(self):
        """What is not given has its default; JSON stays as it was written; nested messages are requests, too."""
        self.assertEqual(self.read(channels.ListChannels), channels.ListChannels())
        found = self.read(messages.Publish, channel="a", body='{"n": 12345678901234567890}', metadata={"k": "v"})
        self.assertEqual(msgspec.json.encode(found.body), b'{"n": 12345678901234567890}')
        self.assertEqual(found.metadata, {"k": "v"})
        step = {"push": {"name": "x", "user": "ann", "level": 0}}
        self.assertEqual(
            self.read(messages.Batch, steps=[step]).steps,
            (messages.Step(push=messages.Push(name="x", user="ann", level=0)),),
        )
        self.assertEqual(self.read(messages.Batch).steps, ())

    def test_invalid_messages_are_refused(self):
        """Broken messages, fields of a later version, and what the HTTP API refuses."""
        for data, words in ((b"\xff", "relay.v1.Publish"), (b"\xa2\x01\x01a\xf8\x07\x01", "no field 127")):
            error = self.assertRaises(BadBody, self.values.reader(messages.Publish), data)
            self.assertIn(words, str(error))
        error = self.assertRaises(BadBody, self.read, messages.Publish, channel="a", body="hello")
        self.assertIn("the field text", str(error))
        for fields in ({}, {"channel": "a.**"}, {"channel": "a", "ttl_ms": -1}, {"channel": "a", "codec": "x"}):
            self.assertRaises(msgspec.ValidationError, self.read, messages.Publish, **fields)

    def test_replies_convert_with_nested_values(self):
        """What is known is there; lists in maps and JSON have forms of their own."""
        seen = tokens.TokenSeen(valid=True, permissions={"publish": ("a", "b")})
        found = self.classes["TokenSeen"].FromString(self.values.writer(tokens.TokenSeen)(seen))
        self.assertEqual((found.valid, list(found.permissions["publish"].texts)), (True, ["a", "b"]))
        called = self.values.writer(messages.Called)(messages.Called(body={"a": None}))
        self.assertEqual(self.classes["Called"].FromString(called).body, '{"a":null}')


class FrameTests(SynchronousTestCase):
    """Frames of sessions."""

    @runs(100)
    @given(any_message(), st.integers(1, 50))
    def test_frames_round_trip_in_any_chunking(self, message: Message, step: int):
        """Every frame has a counterpart; it does not matter how the stream is cut."""
        message.kind = message.kind or kinds.EVENT
        data = grpc_frames.write(message)
        machine = GrpcFrames()
        found = [each for at in range(0, len(data), step) for each in machine.receive(data[at : at + step])]
        self.assertEqual((machine.failed, found), (None, [plain(message)]))

    @runs(100)
    @given(st.binary(max_size=200))
    def test_garbage_gives_messages_or_one_error(self, data: bytes):
        """Whatever comes: messages, or one error."""
        machine = GrpcFrames()
        machine.receive(framed(data))

    def test_invalid_large_or_compressed_frames_are_refused(self):
        """What no frame can have, and what is too large or compressed."""
        frame = grpc_frames.Frame
        for wrong in (
            frame(),
            frame(kind=32, body="1", text="1"),
            frame(kind=32, outcome="?"),
            frame(kind=300),
            frame(kind=32, metadata={"": "a"}),
            frame(kind=32, name="a" * 256),
        ):
            machine = GrpcFrames()
            data = wrong.SerializeToString()
            self.assertEqual(machine.receive(framed(data)), [])
            self.assertIsNotNone(machine.failed, wrong)
        machine = GrpcFrames()
        good = framed(frame(kind=32, name="a").SerializeToString())
        self.assertEqual([each.name for each in machine.receive(good + framed(b"") + good)], ["a"])
        self.assertIsNotNone(machine.failed)
        machine = GrpcFrames(100)
        machine.receive(PREFIX.pack(False, 101))
        self.assertIsInstance(machine.failed, FrameTooLarge)
        machine = GrpcFrames()
        machine.receive(PREFIX.pack(True, 1))
        self.assertIn("compressed", str(machine.failed))


def plain(message: Message) -> Message:
    """``message`` as it arrives: empty maps and lists are none, and unknown flags are left out."""
    fields = {number: value for number, value in (message.fields or {}).items() if value not in ({}, ())}
    known = sum(kinds.FLAGS)
    return msgspec.structs.replace(message, fields=fields or None, flags=message.flags & known)
