"""The base class of the decoders that first divide their input into frames, and then read those as runs."""

from __future__ import annotations

from relay.errors import RemoteProtocolError
from relay.wire.message import Message
from relay.wire.runs import Run


class FrameDecoder:
    """Decodes relay's own protocol. Once ``failed`` is set, it must be given no more input.

    Attributes:
        frame_bytes_max: The limit on the size of a frame, which may be changed at any time.
        limit_name: What an error calls that limit.
    """

    __slots__ = ("failed", "frame_bytes_max", "limit_name")

    def __init__(self, frame_bytes_max: int, limit_name: str) -> None:
        self.frame_bytes_max = frame_bytes_max
        self.limit_name = limit_name
        self.failed: RemoteProtocolError | None = None

    def split(self, data: bytes) -> list[bytes]:
        """Return the frames that ``data`` completes. At a malformed one, stop and set ``failed``."""
        raise NotImplementedError

    def decode(self, frame: bytes) -> Message:
        """Decode one frame. Raises ``RemoteProtocolError``."""
        raise NotImplementedError

    def read_run(self, frames: list[bytes], start: int) -> Run:
        """Decode the longest run that begins with ``frames[start]``. Raises ``RemoteProtocolError`` for that frame."""
        raise NotImplementedError

    def receive(self, data: bytes) -> list[Message]:
        """Return the messages that ``data`` completes, in order. See ``relay.wire.contracts.Dialect``."""
        messages: list[Message] = []
        try:
            for frame in self.split(data):
                messages.append(self.decode(frame))  # noqa: PERF401 - keep the messages that precede an invalid one
        except RemoteProtocolError as error:
            self.failed = error
        return messages
