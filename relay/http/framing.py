"""Delimits HTTP bodies by Content-Length or chunked encoding (RFC 9112 sections 6 and 7).

This module performs no I/O. The server uses it for requests, and the reverse proxy uses it for responses.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, Protocol

LINE_BYTES_MAX: Final = 4096
"""The maximum length of a chunk-size line, including any chunk extensions."""
EXTENSION_BYTES_MAX: Final = 16_384
"""How many bytes of chunk extensions and trailers a body may have beyond the size of the data that follows them."""

_SIZE_LINE: Final = re.compile(rb"0*([0-9A-Fa-f]{1,15})(?:[ \t]*;[\t -~\x80-\xff]*)?")
_PLAIN_SIZE_LINE: Final = re.compile(rb"([0-9A-Fa-f]{1,15})\r\n")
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

    __slots__ = ("_chunk_bytes_left", "_extension_bytes", "_partial_line", "_state", "done")

    _LINE_END = b"\r\n"

    def __init__(self) -> None:
        self.done = False
        self._state = self._read_size_line
        self._partial_line = b""
        self._chunk_bytes_left = 0
        self._extension_bytes = 0

    def split(self, data: bytes) -> tuple[bytes, bytes]:
        if self._partial_line:
            data = self._partial_line + data
            self._partial_line = b""

        pieces: list[bytes] = []
        offset = 0
        if self._state == self._read_size_line and not self._chunk_bytes_left:
            # Fast path: complete chunks without extensions. Many tiny chunks would otherwise stall the node.
            size = len(data)
            match = _PLAIN_SIZE_LINE.match(data)
            while match is not None:
                start = match.end()
                end = start + int(match[1], 16)
                if end == start or end + 2 > size or data[end : end + 2] != b"\r\n":
                    break
                pieces.append(data[start:end])
                offset = end + 2
                match = _PLAIN_SIZE_LINE.match(data, offset)

        while not self.done:
            if self._chunk_bytes_left:
                piece = data[offset : offset + self._chunk_bytes_left]
                if not piece:
                    return b"".join(pieces), b""
                pieces.append(piece)
                offset += len(piece)
                self._chunk_bytes_left -= len(piece)
                continue

            end = data.find(self._LINE_END, offset)
            if end < 0 or (end - offset > LINE_BYTES_MAX and self._state != self._read_trailer):
                self._buffer_partial_line(data[offset:])
                return b"".join(pieces), b""
            self._state(data[offset:end])
            offset = end + len(self._LINE_END)
        return b"".join(pieces), data[offset:]

    def _buffer_partial_line(self, line: bytes) -> None:
        """Validate and buffer an incomplete line."""
        if len(line) > (EXTENSION_BYTES_MAX if self._state == self._read_trailer else LINE_BYTES_MAX):
            raise BadFraming("a line between chunks is too long")
        if b"\n" in line or line[:-1].find(b"\r") >= 0:
            raise BadFraming("lines between chunks must end with CR LF")
        self._partial_line = line

    def _count_extension_bytes(self, size: int) -> None:
        self._extension_bytes = max(0, self._extension_bytes + size)
        if self._extension_bytes > EXTENSION_BYTES_MAX:
            raise BadFraming(f"chunk extensions and trailers have more than {EXTENSION_BYTES_MAX} bytes")

    def _read_size_line(self, line: bytes) -> None:
        match = _SIZE_LINE.fullmatch(line)
        if match is None:
            raise BadFraming("a chunk does not begin with its size")
        self._chunk_bytes_left = int(match[1], 16)
        # Data pays for its extensions, so that a body of any length can carry a signature on each chunk.
        self._count_extension_bytes(len(line) - len(match[1]) - self._chunk_bytes_left)
        self._state = self._read_chunk_end if self._chunk_bytes_left else self._read_trailer

    def _read_chunk_end(self, line: bytes) -> None:
        if line:
            raise BadFraming("a chunk is longer than its size")
        self._state = self._read_size_line

    def _read_trailer(self, line: bytes) -> None:
        if not line:
            self.done = True
        elif _TRAILER.fullmatch(line) is None:
            raise BadFraming("a trailer is not a header line")
        self._count_extension_bytes(len(line))


class LenientChunkedFraming(ChunkedFraming):
    """Decodes a chunked response, in which lines may also end with a bare LF or with spaces, and trailers are anything.

    Parsers disagree about such lines, so this is not for requests. ``on_irregular`` is called for each of them, and the
    connection must then not be used for another message.
    """

    __slots__ = ("_on_irregular",)

    _LINE_END = b"\n"

    def __init__(self, on_irregular: Callable[[], None]) -> None:
        super().__init__()
        self._on_irregular = on_irregular

    def _without_carriage_return(self, line: bytes) -> bytes:
        if not line.endswith(b"\r"):
            self._on_irregular()
        return line.removesuffix(b"\r")

    def _read_size_line(self, line: bytes) -> None:
        line = self._without_carriage_return(line)
        if line.endswith((b" ", b"\t")):
            self._on_irregular()
        super()._read_size_line(line.rstrip(b" \t"))

    def _read_chunk_end(self, line: bytes) -> None:
        super()._read_chunk_end(self._without_carriage_return(line))

    def _read_trailer(self, line: bytes) -> None:
        line = self._without_carriage_return(line)
        if line and _TRAILER.fullmatch(line) is None:
            self._on_irregular()
            self._count_extension_bytes(len(line))
        else:
            super()._read_trailer(line)
