"""Buffers an HTTP request body between the connection and the handler that reads it."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from http import HTTPStatus
from typing import Final, Protocol

from twisted.internet.defer import Deferred

from relay.http.framing import BadFraming, ChunkedFraming, ContentLengthFraming, Framing
from relay.http.head import CHUNKED
from relay.http.message import HttpError

HELD_BYTES_MAX: Final = 65_536
"""The connection stops reading while more than this many bytes of a body are buffered."""

CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"


class BodySource(Protocol):
    """The connection that a body arrives on."""

    def write(self, data: bytes) -> object:
        """Send ``data`` to the client."""

    def update_reading(self) -> None:
        """Resume reading if it was paused, now that buffered data has been consumed."""


class RequestBody:
    """The body of one request, which the connection feeds and the handler reads.

    Attributes:
        is_complete: Whether the entire body has arrived.
        buffered_bytes: The number of buffered bytes.
        failure: The error that prevents the rest from being read.
        expects_continue: Whether the client is waiting for "100 Continue" before it sends the body.
    """

    __slots__ = (
        "_connection",
        "_framing",
        "_pieces",
        "_received_bytes",
        "_waiting",
        "buffered_bytes",
        "bytes_max",
        "expects_continue",
        "failure",
        "is_complete",
    )

    def __init__(self, length: int, bytes_max: int, expected: bool, connection: BodySource) -> None:
        self._framing: Framing = ChunkedFraming() if length == CHUNKED else ContentLengthFraming(length)
        self.bytes_max = bytes_max
        self._connection = connection
        self.expects_continue = expected
        self._pieces: list[bytes] = []
        self._received_bytes = 0
        self._waiting: Deferred[None] | None = None
        self.failure: HttpError | None = None
        self.buffered_bytes = 0
        self.is_complete = False
        if length > bytes_max:
            self._fail_as_too_large()

    # --- for the connection -----------------------------------------------------------------------------------------

    def feed(self, data: bytes) -> bytes:
        """Buffer the bytes of ``data`` that belong to the body, and return the remaining bytes.

        Call ``wake`` afterwards to notify the handler.
        """
        try:
            piece, rest = self._framing.split(data)
        except BadFraming as error:
            self.failure = HttpError(HTTPStatus.BAD_REQUEST, f"the body cannot be read: {error}")
            return b""

        if piece:
            self._pieces.append(piece)
            self.buffered_bytes += len(piece)
            self._received_bytes += len(piece)
            if self._received_bytes > self.bytes_max:
                self._fail_as_too_large()
                return b""
        self.is_complete = self._framing.done
        return rest

    def is_skippable(self) -> bool:
        """Return whether to read and discard the rest of the body, instead of closing the connection.

        This keeps the connection reusable, but is only worthwhile for a small body.
        """
        return self.failure is None and not self.expects_continue and self.bytes_max <= HELD_BYTES_MAX

    def skip(self, data: bytes) -> bytes:
        """Like ``feed``, but discard the body."""
        data = self.feed(data)
        self._pieces.clear()
        self.buffered_bytes = 0
        return data

    def fail(self, failure: HttpError) -> None:
        """Abort the body, so that reading it raises ``failure``."""
        self.failure = failure
        self.wake()

    def wake(self) -> None:
        """Resume the handler if it is waiting for data."""
        waiting = self._waiting
        self._waiting = None
        if waiting is not None:
            waiting.callback(None)

    # --- for the handler --------------------------------------------------------------------------------------------

    def read_nowait(self) -> bytes | None:
        """Return the body if it has already arrived in one piece, or else None."""
        if not self.is_complete or len(self._pieces) != 1:
            return None
        self.buffered_bytes = 0
        return self._pieces.pop()

    async def read(self) -> bytes:
        """Read the entire body. Raises ``HttpError`` if it is too large, malformed or too slow."""
        body = self.read_nowait()
        if body is not None:
            return body
        return b"".join([piece async for piece in self.pieces()])

    async def pieces(self) -> AsyncGenerator[bytes]:
        """Yield the body in pieces as they arrive. Raises ``HttpError`` like ``read``."""
        while True:
            if self.failure is not None:
                raise self.failure
            if self._pieces:
                piece = b"".join(self._pieces)
                self._pieces.clear()
                self.buffered_bytes = 0
                self._connection.update_reading()
                yield piece
            elif self.is_complete:
                return
            else:
                self._waiting = Deferred(self._cancelled)
                if self.expects_continue:
                    self.expects_continue = False
                    self._connection.write(CONTINUE)
                await self._waiting

    def _cancelled(self, _: Deferred[None]) -> None:
        self._waiting = None

    def _fail_as_too_large(self) -> None:
        self._pieces.clear()
        self.buffered_bytes = 0
        self.failure = HttpError(
            HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"the body is larger than {self.bytes_max} bytes, the limit here"
        )


async def empty_body() -> AsyncGenerator[bytes]:
    """Yield the pieces of a request that has no body."""
    return
    yield b""
