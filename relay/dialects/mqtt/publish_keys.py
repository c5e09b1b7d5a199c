"""Generates idempotency keys, so that a QoS 2 message is stored only once even if the client resends it.

Normally, the session recognizes a resent message by its packet ID. However, storing the message in the channel's
history and recording its packet ID in the session are two separate writes. The message may be stored although its ID is
never recorded: the write to the session may fail, or the node may never learn that the write to the history succeeded.
When the client then resends the message, the history recognizes it by its idempotency key.

A key must stay the same while the client resends one message, and change before the client reuses the packet ID. The
key therefore includes a counter of how often the packet ID has been used before. The counter is incremented and stored
before PUBCOMP is sent.
"""

from __future__ import annotations

import struct
import zlib
from typing import Final

COUNTERS: Final = 1024
"""The number of counters per session. Packet IDs that differ by a multiple of this number use the same counter.

If two messages that share a counter are in flight at once, completing one increments the counter. If the other is then
resent, it gets a new key, so the history cannot recognize it as a duplicate. The opposite error cannot occur: two
different messages never get the same key.
"""
_COUNTS: Final = struct.Struct(f"<{COUNTERS}I")


class PublishKeys:
    """Generates the keys of one session.

    Attributes:
        prefix: A random string that identifies the session, or "" if it is not persistent and needs no keys.
    """

    __slots__ = ("_counts", "_dumped", "prefix")

    def __init__(self, prefix: str = "", dumped: bytes = b"") -> None:
        self.prefix = prefix
        self._counts = list(_COUNTS.unpack(zlib.decompress(dumped))) if dumped else None
        self._dumped = dumped

    def key_for(self, packet_id: int, name: str, payload: bytes) -> str:
        """Return the key for the current use of a packet ID, or "" if the session has no keys."""
        if not self.prefix:
            return ""
        count = 0 if self._counts is None else self._counts[packet_id % COUNTERS]
        # The checksum keeps a different message from being rejected if a client has lost its own session state.
        checksum = zlib.crc32(payload, zlib.crc32(name.encode()))
        return f"{self.prefix}.{packet_id:x}.{count:x}.{checksum:x}"

    def released(self, packet_id: int) -> None:
        """Record that the client may now use the packet ID for another message."""
        if self.prefix:
            if self._counts is None:
                self._counts = [0] * COUNTERS
            self._counts[packet_id % COUNTERS] = (self._counts[packet_id % COUNTERS] + 1) & 0xFFFF_FFFF
            self._dumped = b""

    def dump(self) -> tuple[str, bytes]:
        """Return the constructor arguments that restore this state."""
        if self._counts is not None and not self._dumped:
            self._dumped = zlib.compress(_COUNTS.pack(*self._counts), 1)
        return self.prefix, self._dumped
