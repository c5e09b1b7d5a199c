"""Lets restored sessions share their common messages in memory, as they did before they were stored."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Final

from relay.core.sessions.session import message_memory_bytes
from relay.wire.binary import decode_frame
from relay.wire.message import Message

CACHE_BYTES_MAX: Final = 32 << 20


class RestoredMessages:
    """Decodes the frames of a series of stored sessions. Equal frames in different sessions become one message.

    Attributes:
        total_bytes: The memory of all distinct messages so far.
    """

    def __init__(self) -> None:
        self.total_bytes = 0
        self._cached_bytes = 0
        self._cache: dict[tuple[int, int], Message] = {}

    def decode(self, frames: Iterable[tuple[int, bytes]]) -> dict[int, Message]:
        """Return one session's messages by position."""
        if self._cached_bytes > CACHE_BYTES_MAX:
            self._cache.clear()
            self._cached_bytes = 0

        messages = {}
        # Equal messages within a session stay distinct, because stores count one reference per session and message.
        occurrences: Counter[int] = Counter()
        for position, frame in frames:
            frame_hash = hash(frame)  # With the frame itself as the key, each message would be in memory twice.
            occurrences[frame_hash] += 1
            key = frame_hash, occurrences[frame_hash]
            message = decode_frame(frame)
            if self._cache.get(key) != message:
                self._cache[key] = message
                size = message_memory_bytes(message)
                self._cached_bytes += size
                self.total_bytes += size
            messages[position] = self._cache[key]
        return messages
