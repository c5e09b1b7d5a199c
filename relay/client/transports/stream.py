"""The client's framing for TCP, TLS and Unix socket connections."""

from __future__ import annotations

from collections.abc import Callable

from relay.errors import RelayError
from relay.wire import binary, kinds, text
from relay.wire.message import Message
from relay.wire.size_limits import CLIENT_LIMIT


class StreamFraming:
    """Encodes messages on a byte stream, as length-prefixed binary frames or JSON lines."""

    def __init__(self, form: str, frame_bytes_max: int) -> None:
        self.ready = True
        self.output = b""
        self._decoder: binary.BinaryDecoder | text.LineDecoder
        if form == "json":
            self.opening = b""
            self.encode: Callable[[Message], bytes] = text.encode_line
            self._decoder = text.LineDecoder(frame_bytes_max, CLIENT_LIMIT)
        else:
            self.opening = kinds.PREFACE
            self.encode = binary.encode_stream
            self._decoder = binary.BinaryDecoder(frame_bytes_max, limit_name=CLIENT_LIMIT)

    @property
    def failed(self) -> RelayError | None:
        """The server's protocol error, if one has occurred."""
        return self._decoder.failed

    def receive(self, data: bytes) -> list[Message]:
        """Return the messages that ``data`` completes."""
        return self._decoder.receive(data)

    def closing(self) -> bytes:
        """Return the bytes to send before closing."""
        return b""


class FrameFraming(StreamFraming):
    """Length-prefixed binary frames without a preface, for a transport that preserves message boundaries."""

    def __init__(self, frame_bytes_max: int) -> None:
        super().__init__("binary", frame_bytes_max)
        self.opening = b""
