"""Encodes Centrifuge commands with the Protobuf library, as the SDKs do."""

from __future__ import annotations

import json
from typing import Any

from centrifuge.protocol import client_pb2
from google.protobuf.json_format import ParseDict

from relay.test.support.fixtures.centrifuge import Json
from relay.wire.protobuf_fields import prefix_with_length

pb: Any = client_pb2


def encoded(said: Json) -> bytes:
    """A command as an SDK writes it."""
    said = json.loads(json.dumps(said), object_hook=_with_bytes)
    data = ParseDict(said, pb.Command()).SerializeToString()
    return prefix_with_length(data)


def _with_bytes(said: Json) -> Json:
    # Bytes are base64 in the JSON of protobuf: what ``data`` is does not matter here.
    return {key: "MQ==" if key == "data" else value for key, value in said.items()}
