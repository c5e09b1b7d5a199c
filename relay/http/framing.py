"""Where a body ends: after a length, or after its last chunk (RFC 9112 sections 6 and 7).

Pure: bytes in, bytes of the body out. Both sides use it, the server for requests and the proxy for responses.
"""

from __future__ import annotations

import re
from typing import Final, Protocol

LINE_BYTES_MAX: Final = 256
"""The line before a chunk: 16 digits, and extensions that nobody here reads."""
EXTENSION_BYTES_MAX: Final = 16_384
"""Extensions and trailers of one body, all together."""

_SIZE: Final = re.compile(rb"([0-9A-Fa-f]{1,15})(?:;[\t -~\x80-\xff]*)?")
_PLAIN: Final = re.compile(rb"([0-9A-Fa-f]{1,15})\r\n")
_TRAILER: Final = re.compile(rb"[\w!#$%&'*+.^`|~-]+:[\t -~\x80-\xff]*", re.ASCII)


class BadFraming(Exception):
    """What came is not a body in this framing; the sentence says why."""


class Framing(Protocol):
    """``done`` after the last byte of the body."""

    done: bool

    def take(self, data: bytes) -> tuple[bytes, bytes]:
        """What ``data`` has of the body, and what comes after the body. Raises ``BadFraming``."""


class ContentLengthFraming:
    """A body of ``left`` bytes."""

    __slots__ = ("done", "left")

    def __init__(self, left: int) -> None:
        self.left = left
        self.done = left == 0

    def take(self, data: bytes) -> tuple[bytes, bytes]:
        """As ``Framing``."""
        left = self.left
        size = len(data)
        if size < left:
            self.left = left - size
            return data, b""
        self.left = 0
        self.done = True
        return (data, b"") if size == left else (data[:left], data[left:])


class ChunkedFraming:
    """A body in chunks. Extensions and trailers are read over: a trailer must not pass for a header."""

    __slots__ = ("_kept", "_left", "_other", "_state", "done")

    def __init__(self) -> None:
        self.done = False
        self._state = self._size
        self._kept = b""
        self._left = 0
        self._other = 0

    def take(self, data: bytes) -> tuple[bytes, bytes]:
        """As ``Framing``."""
        if self._kept:
            data = self._kept + data
            self._kept = b""
        pieces: list[bytes] = []
        at = 0
        if self._state == self._size and not self._left:
            # Fast path: whole chunks without extensions; bodies of tiny ones would hold the node up otherwise.
            size = len(data)
            match = _PLAIN.match(data)
            while match is not None:
                start = match.end()
                end = start + int(match[1], 16)
                if end == start or end + 2 > size or data[end : end + 2] != b"\r\n":
                    break
                pieces.append(data[start:end])
                at = end + 2
                match = _PLAIN.match(data, at)
        while not self.done:
            if self._left:
                piece = data[at : at + self._left]
                if not piece:
                    return b"".join(pieces), b""
                pieces.append(piece)
                at += len(piece)
                self._left -= len(piece)
                continue
            end = data.find(b"\r\n", at)
            if end < 0 or (end - at > LINE_BYTES_MAX and self._state != self._trailer):
                self._wait(data[at:])
                return b"".join(pieces), b""
            self._state(data[at:end])
            at = end + 2
        return b"".join(pieces), data[at:]

    def _wait(self, line: bytes) -> None:
        """A line that is not complete."""
        if len(line) > (EXTENSION_BYTES_MAX if self._state == self._trailer else LINE_BYTES_MAX):
            raise BadFraming("a line between chunks is too long")
        if b"\n" in line or line[:-1].find(b"\r") >= 0:
            raise BadFraming("lines between chunks end with CR LF")
        self._kept = line

    def _count(self, size: int) -> None:
        self._other += size
        if self._other > EXTENSION_BYTES_MAX:
            raise BadFraming(f"chunk extensions and trailers have more than {EXTENSION_BYTES_MAX} bytes")

    def _size(self, line: bytes) -> None:
        match = _SIZE.fullmatch(line)
        if match is None:
            raise BadFraming("a chunk does not begin with its size")
        self._left = int(match[1], 16)
        self._count(len(line) - len(match[1]))
        self._state = self._end if self._left else self._trailer

    def _end(self, line: bytes) -> None:
        if line:
            raise BadFraming("a chunk is longer than its size")
        self._state = self._size

    def _trailer(self, line: bytes) -> None:
        if not line:
            self.done = True
        elif _TRAILER.fullmatch(line) is None:
            raise BadFraming("a trailer is not a header line")
        self._count(len(line))
