"""Compresses outgoing WebSocket messages (permessage-deflate, RFC 7692) once for all their receivers.

Each message is compressed independently of earlier messages. The compressed form is therefore valid on every connection
whose compression window is large enough. A sender may always compress in this way, whether or not
``server_no_context_takeover`` was negotiated.
"""

from __future__ import annotations

import zlib
from typing import Final

from relay.wire.websocket import server_frame

COMPRESSED: Final = 0x40
"""The RSV1 bit in the first byte of a frame."""
COMPRESSED_BYTES_MIN: Final = 64
"""Shorter messages are sent as they are, because they hardly ever shrink."""
CACHE_BYTES_MAX: Final = 2_097_152
"""The cache is cleared when it would exceed this size. A message above this size becomes the cache's only entry."""
ENTRY_BYTES: Final = 200
"""The estimated memory overhead of a cache entry."""
_EMPTY_BLOCK: Final = b"\x00\x00\xff\xff"


class SharedCompressor:
    """Builds compressed frames for a window of ``2 ** window_bits`` bytes, and caches the most recent ones."""

    __slots__ = ("_cached_bytes", "_frames", "_zlib")

    def __init__(self, window_bits: int) -> None:
        # A small hash table, because it is cleared after each message.
        self._zlib = zlib.compressobj(wbits=-window_bits, memLevel=5)
        self._frames: dict[tuple[int, bytes], bytes] = {}
        self._cached_bytes = 0

    def frame(self, opcode: int, payload: bytes) -> bytes:
        """Return the frame for a text or binary message. It is compressed only if that makes it smaller."""
        if len(payload) < COMPRESSED_BYTES_MIN:
            return server_frame(opcode, payload)

        frame = self._frames.get((opcode, payload))
        if frame is None:
            frame = self._compress(opcode, payload)
            size = ENTRY_BYTES + len(payload) + len(frame)
            if self._cached_bytes + size > CACHE_BYTES_MAX:
                self._frames.clear()
                self._cached_bytes = 0
            self._frames[opcode, payload] = frame
            self._cached_bytes += size
        return frame

    def _compress(self, opcode: int, payload: bytes) -> bytes:
        # A full flush discards the history. Without it, one client's data would leak into another's frames.
        compressed = self._zlib.compress(payload) + self._zlib.flush(zlib.Z_FULL_FLUSH)
        compressed = compressed.removesuffix(_EMPTY_BLOCK)
        if len(compressed) < len(payload):
            return server_frame(opcode | COMPRESSED, compressed)
        return server_frame(opcode, payload)
