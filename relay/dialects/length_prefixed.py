"""Base class for the third-party protocols with length-prefixed frames: due, Teleport, Cable, Fabrica and Majula.

    bytes ─▶ size_of ─▶ one frame ─▶ handle_frame ─▶ Messages

WebSocket messages are also treated as a stream, so a frame may span several of them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from relay.dialects.base import DialectProtocol, DialectScheduler, ListenerSettings
from relay.errors import FrameTooLarge, RelayError, RemoteProtocolError, number_of
from relay.wire import kinds
from relay.wire.handshake import Login, write
from relay.wire.message import Fields, Message

NO_MESSAGES: Final[tuple[Message, ...]] = ()
RESPONSE_KINDS: Final = (kinds.REPLY, kinds.ERROR)
ONE_WAY_KINDS: Final = (kinds.PUSH, kinds.EVENT)
KINDS: Final = {"call": kinds.PULL, "push": kinds.PUSH, "publish": kinds.PUBLISH}
"""Maps the kind names used in configured route tables to message kinds."""
UNPACKED_BYTES_FREE: Final = 65_536
"""A frame may always decompress to this size, even if that exceeds ``limits.inflate_ratio_max``.

Legitimate small bodies can have a very high compression ratio.
"""
UNPACK_LIMITS: Final = "limits.frame_bytes_max, limits.inflate_ratio_max"


class _ErrorBody(msgspec.Struct):
    """The body of an application error."""

    message: str = ""


class LengthPrefixedProtocol[RequestContext](DialectProtocol):
    """Splits a byte stream into frames and tracks pending requests.

    Subclasses implement ``frame_size``, ``handle_frame`` and ``send``.

    Attributes:
        pending: Maps the ``seq`` of each pending request to the data that its response must repeat. The core limits the
            number of pending requests.
    """

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting)
        self.pending: dict[int, RequestContext] = {}
        self.scheduler: DialectScheduler
        self._seq = 0
        self._partial_frame = bytearray()
        self._needed_bytes = 0

    def frame_size(self, data: bytes, at: int) -> int:
        """Return the size of the frame at offset ``at``, including its header, or 0 if more data is needed.

        Raises ``RemoteProtocolError`` for an invalid header.
        """
        raise NotImplementedError

    def handle_frame(self, frame: bytes) -> Iterable[Message]:
        """Translate one frame into messages for the core. Raises ``RemoteProtocolError`` if it is invalid."""
        raise NotImplementedError

    def opened(self, turns: DialectScheduler) -> Iterable[Message]:
        self.scheduler = turns
        return NO_MESSAGES

    def receive(self, data: bytes) -> Iterator[Message]:
        if self._partial_frame:
            self._partial_frame += data
            if len(self._partial_frame) < self._needed_bytes:
                return
            data = bytes(self._partial_frame)
            self._partial_frame = bytearray()

        offset = 0
        end = len(data)
        try:
            while offset < end:
                size = self.frame_size(data, offset)
                if size > self.frame_bytes_max:
                    raise FrameTooLarge(
                        f"a frame of {size} bytes; at most {self.frame_bytes_max} are allowed ({self.limit_name})"
                    )
                if not size or offset + size > end:
                    self._partial_frame = bytearray(data[offset:])
                    self._needed_bytes = size
                    return
                yield from self.handle_frame(data[offset : offset + size])
                offset += size
        except RemoteProtocolError as error:
            self.failed = error

    def decompressed_bytes_max(self, frame: bytes) -> int:
        """Return the maximum size that the compressed data in ``frame`` may expand to."""
        by_ratio = max(len(frame) * self.setting.limits.inflate_ratio_max, UNPACKED_BYTES_FREE)
        return min(by_ratio, self.frame_bytes_max)

    def add_pending(self, context: RequestContext) -> int:
        """Record a pending request, and return the sequence number (``seq``) to use for it.

        ``context`` is the data needed to build the response. Call ``take_pending`` to get it back when the core
        responds.
        """
        self._seq += 1
        self.pending[self._seq] = context
        return self._seq

    def take_pending(self, answer: Message) -> RequestContext | None:
        """Return the data that ``add_pending`` recorded for a request, or None if the request is unknown.

        ``answer`` is the core's response to that request.
        """
        if answer.flags & kinds.MORE:
            return self.pending.get(answer.seq)
        return self.pending.pop(answer.seq, None)

    def reject_call(self, pull: Message, error: RelayError) -> None:
        """Reject ``pull``, a call to this client, by sending the core an error as if the client had replied."""
        fields: Fields = {kinds.ERROR_CODE: number_of(error), kinds.OUTCOME: "not_done"}
        self.scheduler.tell(Message(kinds.ERROR, "", str(error).encode(), kinds.TEXT, seq=pull.seq, fields=fields))

    def log_error(self, error: Message, description: str) -> None:
        """Log an error that the protocol cannot report to the client."""
        self.setting.warn(
            f"{self.name} {error.get(kinds.ERROR_CODE)}", f"{self.name}: {description}: {error_text(error)!r}"
        )


def hello(login: Login) -> Message:
    """Build the hello, which is the first message for the core."""
    return write(kinds.HELLO, login)


def error_text(error: Message) -> str:
    """Return the human-readable text of an error message."""
    if error.codec == kinds.JSON:
        try:
            return msgspec.json.decode(error.body, type=_ErrorBody).message
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            pass  # The provider uses its own error format, so show the body unchanged.
    return error.body.decode(errors="replace")


def decode_utf8(data: bytes, description: str) -> str:
    """Decode UTF-8, or raise a ``RemoteProtocolError`` that names ``description``."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise RemoteProtocolError(f"{description} is not UTF-8") from None


def parse_integer(text: str) -> int | None:
    """Parse an integer in canonical decimal notation. Return None for any other text."""
    digits = text.removeprefix("-")
    if not (digits.isascii() and digits.isdigit() and len(digits) <= 20):
        return None
    return int(text) if str(int(text)) == text else None
