"""An answer on its way out: its head as bytes, and a body that is asked for only while the client takes it.

    iterator ─▶ write ─▶ transport          pauseProducing: the client does not take more ─▶ the iterator is not asked
                                            resumeProducing ─▶ it goes on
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

from relay.http.message import Headers, Response

log = Logger(namespace="relay.protocols.http")

PIECE_BYTES_MAX: Final = 65_536
"""Larger bodies are written in pieces of this size, so that a client that takes them slowly is seen to take them."""
TURN_BYTES_MAX: Final = 1_048_576
"""After this many bytes others have their turn, however fast the client reads."""

REASONS: Final = {int(each): each.phrase.encode() for each in HTTPStatus}
LAST_CHUNK: Final = b"0\r\n\r\n"

_OURS: Final = frozenset((b"content-length", b"transfer-encoding", b"connection", b"date", b"server"))
"""Headers that this module writes itself."""


class _Date:
    """The ``Date`` line, made once a second."""

    second = 0
    line = b""


def date_line() -> bytes:
    """The ``Date`` header of now."""
    now = int(time.time())
    if now != _Date.second:
        _Date.second, _Date.line = now, b"Date: %b\r\n" % formatdate(now, usegmt=True).encode()
    return _Date.line


def head_of(status: int, headers: Headers, framing: bytes, connection: bytes = b"") -> bytes:
    """A response's head. ``framing``: the line about its length; ``connection``: what happens to the connection.

    Raises ``ValueError`` for a header that would be more than a line, or is this module's.
    """
    first, rest = _lines(status, tuple(headers), connection)
    return b"".join((first, date_line(), rest, framing, b"\r\n"))


@lru_cache(maxsize=256)
def _lines(status: int, headers: tuple[tuple[bytes, bytes], ...], connection: bytes) -> tuple[bytes, bytes]:
    """What stands before and behind the date. Most answers have the same headers as one before."""
    lines = []
    for name, value in headers:
        lower = name.lower()
        if lower in _OURS:
            raise ValueError(f"the header {name!r} is written by the server")
        if lower == b"upgrade":
            connection = b"upgrade, " + connection if connection else b"upgrade"  # RFC 9110 section 7.8
        lines.append(b"%b: %b\r\n" % (name, value))
    if connection:
        lines.append(b"Connection: %b\r\n" % connection)
    rest = b"".join(lines)
    # One search for all headers: each line has one end.
    if rest.count(b"\n") != len(lines) or rest.count(b"\r") != len(lines) or b"\0" in rest:
        raise ValueError("a header with a line break")
    return b"HTTP/1.1 %d %b\r\nServer: relay\r\n" % (status, REASONS.get(status, b"Unknown")), rest


def without_body(status: int) -> bool:
    """Whether responses of this status have no body and no length (RFC 9110 sections 15.2, 15.3.5, 15.4.5)."""
    return status < 200 or status == 204 or status == 304


class WrongLength(Exception):
    """A function's iterator gave another number of bytes than it said."""


@implementer(IPushProducer)
class ResponseWriter:
    """The way out of one connection. ``blocked``: the client does not take more; ``turned()`` hears of each change."""

    __slots__ = ("_later", "_turned", "_waiting", "blocked")

    def __init__(self, later: Callable[[Callable[[], None]], object], turned: Callable[[], None]) -> None:
        self._later = later
        self._turned = turned
        self._waiting: Deferred[None] | None = None
        self.blocked = False

    def forget(self) -> None:
        """The connection is gone."""
        self._turned = _nobody

    async def send(
        self, write: Callable[[bytes], object], source: AsyncGenerator[bytes, None], length: int | None, chunked: bool
    ) -> None:
        """``write`` all that ``source`` gives. Raises what it raises, and ``WrongLength``."""
        left = length
        turn = TURN_BYTES_MAX
        async with aclosing(source) as pieces:
            async for piece in pieces:
                if not piece:
                    continue
                if left is not None:
                    left -= len(piece)
                    if left < 0:
                        raise WrongLength(f"more than the {length} bytes that were announced")
                for at in range(0, len(piece), PIECE_BYTES_MAX):
                    part = piece[at : at + PIECE_BYTES_MAX] if len(piece) > PIECE_BYTES_MAX else piece
                    write(chunk(part) if chunked else part)
                    turn -= len(part)
                    if self.blocked or turn < 0:
                        turn = TURN_BYTES_MAX
                        await self._wait()
        if left:
            raise WrongLength(f"{left} bytes less than announced")
        if chunked:
            write(LAST_CHUNK)

    async def _wait(self) -> None:
        waiting: Deferred[None] = Deferred()
        self._waiting = waiting
        if not self.blocked:
            self._later(self._go_on)
        await waiting

    def _go_on(self) -> None:
        waiting = self._waiting
        if waiting is not None and not self.blocked:
            self._waiting = None
            if not waiting.called:
                waiting.callback(None)

    # --- IPushProducer ----------------------------------------------------------------------------------------------

    def pauseProducing(self) -> None:
        """The client does not take more for now."""
        self.blocked = True
        self._turned()

    def resumeProducing(self) -> None:
        """It does."""
        self.blocked = False
        self._turned()
        self._go_on()

    def stopProducing(self) -> None:
        """The connection is lost; who serves it is told, too."""


def chunk(data: bytes) -> bytes:
    """One chunk of a body."""
    return b"%x\r\n%b\r\n" % (len(data), data)


def _nobody() -> None:
    """There is no connection any more."""


async def in_pieces(body: bytes) -> AsyncGenerator[bytes, None]:
    """A large body, as an iterator."""
    yield body


def abandon(response: Response) -> None:
    """Close the body of a response that nobody will get."""
    body = response.body
    if not isinstance(body, bytes):
        Deferred.fromCoroutine(_close(body)).addErrback(_log_close)


async def _close(body: AsyncGenerator[bytes, None]) -> None:
    await body.aclose()


def _log_close(failure: Failure) -> None:
    log.failure("the body of an answer that nobody took met an error while it was closed", failure=failure)
