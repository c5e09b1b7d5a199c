"""Encodes HTTP response headers, and streams response bodies with backpressure.

The body generator is suspended when the transport calls ``pauseProducing``, and continues on ``resumeProducing``.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IPushProducer
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.http.message import JSON, NO_STORE, Headers, Response

log = Logger()

PIECE_BYTES_MAX: Final = 65_536
"""Larger bodies are written in pieces of this size, so that a slow client's progress can be observed."""
BYTES_PER_ITERATION_MAX: Final = 1_048_576
"""The number of bytes to write before yielding to the reactor, even if the client could accept more."""

REASONS: Final = {int(status): status.phrase.encode() for status in HTTPStatus}
LAST_CHUNK: Final = b"0\r\n\r\n"

_SERVER_HEADERS: Final = frozenset((b"content-length", b"transfer-encoding", b"connection", b"date", b"server"))
"""Headers that this module writes itself."""


class _Date:
    """Caches the ``Date`` header line for one second."""

    second = 0
    line = b""


def date_line() -> bytes:
    """Return the ``Date`` header line for the current time."""
    now = int(time.time())
    if now != _Date.second:
        _Date.second = now
        _Date.line = b"Date: %b\r\n" % formatdate(now, usegmt=True).encode()
    return _Date.line


def encode_response_head(status: int, headers: Headers, framing: bytes, connection: bytes = b"") -> bytes:
    """Encode a status line and headers.

    Args:
        framing: The Content-Length or Transfer-Encoding line, if any.
        connection: The value of the Connection header, if any.

    Raises:
        ValueError: A header contains a line break, or is one that this module writes itself.
    """
    before_date, after_date = _encode_header_lines(status, tuple(headers), connection)
    return b"".join((before_date, date_line(), after_date, framing, b"\r\n"))


@lru_cache(maxsize=256)
def _encode_header_lines(
    status: int, headers: tuple[tuple[bytes, bytes], ...], connection: bytes
) -> tuple[bytes, bytes]:
    """Encode the lines before and after the Date header. Cached, because most responses repeat earlier headers."""
    lines = []
    for name, value in headers:
        lower = name.lower()
        if lower in _SERVER_HEADERS:
            raise ValueError(f"the header {name!r} is written by the server")
        if lower == b"upgrade":
            connection = b"upgrade, " + connection if connection else b"upgrade"  # RFC 9110 section 7.8
        lines.append(b"%b: %b\r\n" % (name, value))
    if connection:
        lines.append(b"Connection: %b\r\n" % connection)

    rest = b"".join(lines)
    # Check all headers for injected line breaks at once: each line must have exactly one ending.
    if rest.count(b"\n") != len(lines) or rest.count(b"\r") != len(lines) or b"\0" in rest:
        raise ValueError("a header with a line break")
    return b"HTTP/1.1 %d %b\r\nServer: relay\r\n" % (status, REASONS.get(status, b"Unknown")), rest


_JSON_LINES: Final = _encode_header_lines(HTTPStatus.OK, (JSON, NO_STORE), b"")


def encode_json_response(body: bytes) -> bytes:
    """Encode a whole response with the status 200, for a connection that stays open."""
    before_date, after_date = _JSON_LINES
    return b"%b%b%bContent-Length: %d\r\n\r\n%b" % (before_date, date_line(), after_date, len(body), body)


def is_bodiless(status: int) -> bool:
    """Return whether a response with this status has no body or length (RFC 9110 sections 15.2, 15.3.5 and 15.4.5)."""
    return status < 200 or status == 204 or status == 304


class WrongLength(Exception):
    """A response body produced more or fewer bytes than its declared length."""


@implementer(IPushProducer)
class ResponseWriter:
    """Streams response bodies to one connection, respecting backpressure.

    ``blocked`` is True while the transport's buffer is full. ``on_change`` is called whenever that changes.
    """

    __slots__ = ("_later", "_on_change", "_waiting", "blocked")

    def __init__(self, later: Callable[[Callable[[], None]], object], on_change: Callable[[], None]) -> None:
        self._later = later
        self._on_change = on_change
        self._waiting: Deferred[None] | None = None
        self.blocked = False

    def detach(self) -> None:
        """Stop calling ``on_change``, because the connection is closed or has been handed over."""
        self._on_change = _noop

    async def send(
        self, write: Callable[[bytes], object], source: AsyncGenerator[bytes], length: int | None, chunked: bool
    ) -> None:
        """Write everything that ``source`` yields.

        Exceptions from ``source`` propagate. Raises ``WrongLength`` if the total size differs from ``length``.
        """
        bytes_left = length
        budget = BYTES_PER_ITERATION_MAX
        async with aclosing(source) as pieces:
            async for piece in pieces:
                if not piece:
                    continue
                if bytes_left is not None:
                    bytes_left -= len(piece)
                    if bytes_left < 0:
                        raise WrongLength(f"more than the {length} bytes that were announced")

                for offset in range(0, len(piece), PIECE_BYTES_MAX):
                    part = piece[offset : offset + PIECE_BYTES_MAX] if len(piece) > PIECE_BYTES_MAX else piece
                    write(encode_chunk(part) if chunked else part)
                    budget -= len(part)
                    if self.blocked or budget < 0:
                        budget = BYTES_PER_ITERATION_MAX
                        await self._wait()

        if bytes_left:
            raise WrongLength(f"{bytes_left} bytes fewer than announced")
        if chunked:
            write(LAST_CHUNK)

    async def _wait(self) -> None:
        waiting: Deferred[None] = Deferred()
        self._waiting = waiting
        if not self.blocked:
            self._later(self._resume)
        await waiting

    def _resume(self) -> None:
        waiting = self._waiting
        if waiting is not None and not self.blocked:
            self._waiting = None
            if not waiting.called:
                waiting.callback(None)

    # --- IPushProducer ----------------------------------------------------------------------------------------------

    def pauseProducing(self) -> None:
        """Suspend the body, because the transport's buffer is full."""
        self.blocked = True
        self._on_change()

    def resumeProducing(self) -> None:
        """Resume the body, because the transport is writable again."""
        self.blocked = False
        self._on_change()
        self._resume()

    def stopProducing(self) -> None:
        """Do nothing. The connection's ``connectionLost`` does the cleanup."""


def encode_chunk(data: bytes) -> bytes:
    """Encode one chunk of a chunked body."""
    return b"%x\r\n%b\r\n" % (len(data), data)


def _noop() -> None:
    """Do nothing. Replaces the callback once the connection is closed."""


async def in_pieces(body: bytes) -> AsyncGenerator[bytes]:
    """Wrap a large body in a generator, so that it is written with backpressure."""
    yield body


def close_unsent_body(response: Response) -> None:
    """Close the body of a response that will not be sent."""
    body = response.body
    if not isinstance(body, bytes):
        Deferred.fromCoroutine(_close(body)).addErrback(_log_close)


async def _close(body: AsyncGenerator[bytes]) -> None:
    await body.aclose()


def _log_close(failure: Failure) -> None:
    log.failure("failed to close the body of an unsent response", failure=failure)
