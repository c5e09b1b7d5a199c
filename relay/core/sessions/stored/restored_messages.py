"""Lets restored and migrated sessions share their common messages in memory, as they did before."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Final

from relay.core.sessions.session import message_memory_bytes
from relay.wire.message import Message

CACHE_BYTES_MAX: Final = 16 << 20


class RestoredMessages:
    """Remembers the messages of a series of sessions, so that equal ones become one object.

    Attributes:
        total_bytes: The memory of all distinct messages so far.
    """

    def __init__(self) -> None:
        self.total_bytes = 0
        self._cached_bytes = 0
        self._cache: dict[tuple[int, int], Message] = {}

    def share(self, decoded: Iterable[Message]) -> list[Message]:
        """Return one session's messages, replacing those that an earlier session has too."""
        if self._cached_bytes > CACHE_BYTES_MAX:
            self._cache.clear()
            self._cached_bytes = 0

        messages = []
        # Equal messages within a session stay distinct, because stores count one reference per session and message.
        occurrences: Counter[int] = Counter()
        for message in decoded:
            digest = hash((message.name, message.body, str(message.fields)))
            occurrences[digest] += 1
            key = digest, occurrences[digest]
            if self._cache.get(key) != message:
                self._cache[key] = message
                size = message_memory_bytes(message)
                self._cached_bytes += size
                self.total_bytes += size
            messages.append(self._cache[key])
        return messages
