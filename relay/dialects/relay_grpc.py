"""relay's native protocol over gRPC. A stream carries one session, and each frame is a ``relay.v1.Frame``."""

from __future__ import annotations

from typing import Final

from relay.errors import RemoteProtocolError
from relay.wire import grpc_frames
from relay.wire.binary import FRAME_BYTES_MAX_AT_FIRST
from relay.wire.contracts import GRPC
from relay.wire.grpc_lengths import pop_messages
from relay.wire.message import Message
from relay.wire.size_limits import FIRST_FRAME_LIMIT

NAME: Final = "relay.grpc"


class GrpcFrames:
    """Decodes a stream of gRPC frames into messages. ``failed`` is set on the first protocol error."""

    __slots__ = ("_buffer", "failed", "frame_bytes_max", "limit_name")

    name = NAME
    encoding = GRPC
    encode = staticmethod(grpc_frames.write)

    def __init__(self, frame_bytes_max: int = FRAME_BYTES_MAX_AT_FIRST) -> None:
        self.frame_bytes_max = frame_bytes_max
        self.limit_name = FIRST_FRAME_LIMIT
        self.failed: RemoteProtocolError | None = None
        self._buffer = bytearray()

    def receive(self, data: bytes) -> list[Message]:
        """Return the messages that ``data`` completes."""
        messages: list[Message] = []
        self._buffer += data
        try:
            for frame in pop_messages(self._buffer, self.frame_bytes_max, self.limit_name):
                messages.append(grpc_frames.read(frame))  # noqa: PERF401 - keep the messages that precede an invalid one
        except RemoteProtocolError as error:
            self.failed = error
        return messages
