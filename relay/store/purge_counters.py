"""Counts deleted channels, so that a client can tell whether an empty channel has lost publications.

A channel that is purged, or is idle for a long time, is deleted without a trace. It then looks as if it had always been
empty, and a returning client could wrongly conclude that it missed nothing. To prevent this, the store counts
deletions, and a client can compare the count with the one that it saw earlier. Per-channel counters would have to be
kept forever, so channels are hashed into ``PURGE_COUNTERS`` shared counters instead.
"""

from __future__ import annotations

import zlib
from typing import Final

PURGE_COUNTERS: Final = 1024
"""The number of purge counters.

When a channel is deleted, every empty channel that shares its counter also appears to have been deleted. The clients of
those channels then resynchronize needlessly. With this many counters, that rarely happens.
"""


def counter_index(realm: str, channel: str) -> int:
    """Return the index of the counter that covers a channel."""
    return zlib.crc32(f"{realm}\n{channel}".encode()) % PURGE_COUNTERS
