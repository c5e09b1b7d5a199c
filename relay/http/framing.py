"""Delimits HTTP bodies by Content-Length or chunked encoding (RFC 9112 sections 6 and 7).

This module performs no I/O. The server uses it for requests, and the reverse proxy uses it for responses.
"""

from __future__ import annotations

import re
from typing import Final, Protocol

LINE_BYTES_MAX: Final = 256
"""The maximum length of a chunk-size line, including any chunk extensions."""
EXTENSION_BYTES_MAX: Final = 16_384
"""The maximum total size of one body's chunk extensions and trailers."""

_SIZE: Final = re.compile(rb"([0-9A-Fa-f]{1,15})(?:;[\t -~\x80-\xff]*)?")
_PLAIN: Final = re.compile(rb"([0-9A-Fa-f]{1,15})\r\n")
_TRAILER: Final = re.compile(rb"[\w!#$%&'*+.^`|~-]+:[\t -~\x80-\xff]*", re.ASCII)


class BadFraming(Exception):
    """The body's framing is malformed."""


class Framing(Protocol):
    """An incremental body decoder. ``done`` becomes True after the last byte of the body."""

    done: bool

    def split(self, data: bytes) -> tuple[bytes, bytes]:
        """Split ``data`` into body bytes and the bytes that follow the body. Raises ``BadFraming``."""


class ContentLengthFraming:
    """Decodes a body of known length. ``left`` is the number of bytes remaining."""

    __slots__ = ("done", "left")

    def __init__(self, left: int) -> None:
        self.left = left
        self.done = left == 0

    def split(self, data: bytes) -> tuple[bytes, bytes]:
        left = self.left
        size = len(data)
        if size < left:
            self.left = left - size
            return data, b""
        self.left = 0
        self.done = True
        return (data, b"") if size == left else (data[:left], data[left:])


class ChunkedFraming:
    """Decodes a chunked body. Extensions and trailers are discarded, so a trailer cannot be mistaken for a header."""

    __slots__ = ("_left", "_other", "_partial_line", "_state", "done")

    def __init__(self) -> None:
        self.done = False
        self._state = self._size
        self._partial_line = b""
        self._left = 0
        self._other = 0

    def split(self, data: bytes) -> tuple[bytes, bytes]:
        if self._partial_line:
            data = self._partial_line + data
            self._partial_line = b""
        pieces: list[bytes] = []
        at = 0
        if self._state == self._size and not self._left:
            # Fast path: complete chunks without extensions. Many tiny chunks would otherwise stall the node.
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
        """Validate and buffer an incomplete line."""
        if len(line) > (EXTENSION_BYTES_MAX if self._state == self._trailer else LINE_BYTES_MAX):
            raise BadFraming("a line between chunks is too long")
        if b"\n" in line or line[:-1].find(b"\r") >= 0:
            raise BadFraming("lines between chunks must end with CR LF")
        self._partial_line = line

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
