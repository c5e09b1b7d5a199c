"""Lets an HTTP/2 connection to a gRPC service survive one call's enormous headers.

Servers ignore the limit on headers that a client announces, and an error's text may quote a whole request. h2 would end
the connection, and with it the calls of all other users. The headers cannot simply be dropped either, because HPACK
compresses them with a table that all calls share. So each overlong text is replaced before the rest is decoded.

Source: RFC 7541, sections 4.4, 5 and 6.
"""

from __future__ import annotations

from typing import Any, Final

from h2.exceptions import ProtocolError
from h2.frame_buffer import FrameBuffer
from hpack import Decoder
from hpack.hpack import decode_integer, encode_integer
from hyperframe.frame import ContinuationFrame, Frame

BLOCK_BYTES_MAX: Final = 32 << 20
"""The largest encoded headers that are received. Larger ones end the connection."""
HEADERS_BYTES_MAX: Final = 2 << 20
"""The limit on the decoded headers that remain once the overlong texts have been replaced."""
TEXT_BYTES_MAX: Final = 65_536
TOO_LONG: Final = b"the service's text is too long"

_FILLER: Final = b"x" * 4097
"""Takes the place of an overlong text. Both exceed HPACK's table, so they have the same effect on it."""
_ENCODED_FILLER: Final = bytes(encode_integer(len(_FILLER), 7)) + _FILLER
_INDEXED: Final = 0x80
_ADDS_TO_TABLE: Final = 0x40
_RESIZES_TABLE: Final = 0x20


class LongHeadersBuffer(FrameBuffer):
    """Limits headers by their size, where h2 allows them only 64 frames."""

    def _update_header_buffer(self, f: Frame | None) -> Frame | None:
        frame = super()._update_header_buffer(f)
        if frame is None and isinstance(f, ContinuationFrame):
            # h2 is keeping the frame for later. Merge it into the first, so that it does not count.
            first, last = self._headers_buffer[0], self._headers_buffer.pop()
            block = first.data if isinstance(first.data, bytearray) else bytearray(first.data)
            block += last.data
            if len(block) > BLOCK_BYTES_MAX:
                raise ProtocolError(f"headers of more than {BLOCK_BYTES_MAX} bytes")
            first.data = block  # type: ignore[assignment]  # h2 only joins it, and bytes would be copied for each frame
        return frame


class ShorteningDecoder(Decoder):
    """An HPACK decoder that returns ``TOO_LONG`` in place of an overlong value, and spends no time on it."""

    def __init__(self) -> None:
        super().__init__(HEADERS_BYTES_MAX)

    def decode(self, data: bytes, raw: bool = False) -> Any:
        """Decode a header block."""
        if len(data) <= TEXT_BYTES_MAX:
            return super().decode(data, raw)
        headers = super().decode(_replace_overlong_texts(memoryview(data)), raw)
        return [type(header)(header[0], TOO_LONG) if header[1] == _FILLER else header for header in headers]


def _replace_overlong_texts(block: memoryview) -> bytes:
    shortened = bytearray()
    while block and len(shortened) <= HEADERS_BYTES_MAX:
        text_count, size = _read_field_start(block)
        shortened += block[:size]
        block = block[size:]
        for _ in range(text_count):
            length, size = decode_integer(block, 7)
            shortened += _ENCODED_FILLER if length > TEXT_BYTES_MAX else block[: size + length]
            block = block[size + length :]
    return bytes(shortened + block)


def _read_field_start(block: memoryview) -> tuple[int, int]:
    """Return the number of texts that follow the integer at the start of a field, and that integer's size."""
    if block[0] & _INDEXED:
        return 0, decode_integer(block, 7)[1]
    if block[0] & _ADDS_TO_TABLE:
        name_index, size = decode_integer(block, 6)
    elif block[0] & _RESIZES_TABLE:
        return 0, decode_integer(block, 5)[1]
    else:
        name_index, size = decode_integer(block, 4)
    return (1 if name_index else 2), size
