"""The Protocol Buffers schema of ``Frame``, which carries relay's frames over gRPC.

The schema is derived from the tables in ``relay.wire.kinds``, and can be imported without the protobuf library.
``relay.wire.grpc_frames`` is the codec.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from relay.wire.kinds import CODECS, FIELDS, FLAGS, KINDS
from relay.wire.protobuf import Enumeration, Field, File, MessageDefinition, Method, Service

FLAG_BASE: Final = 16
FIELD_BASE: Final = 100

_TYPES: Final = {
    "uint": ("uint64", "optional"),
    "text": ("string", "optional"),
    "bytes": ("bytes", "optional"),
    "present": ("bool", ""),
    "outcome": ("string", "optional"),
    "map": ("string", "map"),
    "filters": ("uint32", "repeated"),
}


def _frame_fields() -> Iterator[Field]:
    yield Field(1, "kind", "Kind")
    yield Field(2, "seq", "uint32", about="Pairs a request with its answer; 0: none is wanted.")
    yield Field(3, "name", "string", about="The channel, procedure, queue or route.")
    yield Field(4, "body", "string", "optional", "The body as JSON text; or text, or data with its codec.")
    yield Field(5, "text", "string", "optional")
    yield Field(6, "data", "bytes", "optional")
    yield Field(7, "codec", "Codec")
    for flag, name in FLAGS.items():
        yield Field(FLAG_BASE + flag.bit_length() - 1, name, "bool")
    for number, (name, type_) in FIELDS.items():
        kind, label = _TYPES[type_]
        yield Field(FIELD_BASE + number, name, kind, label)  # type: ignore[arg-type]  # the table has labels


FRAME: Final = MessageDefinition(
    "Frame",
    tuple(_frame_fields()),
    "A frame of relay's protocol (docs/reference/protocol.md), in a session. The first is HELLO.",
    (
        Enumeration("Kind", {"UNKNOWN": 0, **{name.upper(): number for number, name in KINDS.items()}}),
        Enumeration("Codec", {name.upper(): number for number, name in CODECS.items()}),
    ),
)
SESSION: Final = Method(
    "Session", FRAME.name, FRAME.name, "Be a client: frames in both directions.", asks=True, answers=True
)
FRAMES: Final = File("relay/frames.proto", "relay.v1", (FRAME,), Service("Frames", (SESSION,)))
