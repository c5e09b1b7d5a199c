"""Counts deleted channels, to distinguish a channel that was always empty from one that lost its publications.

A purged or long-idle channel leaves no trace. A client that last saw it empty must not be told that it missed nothing,
so the store counts deletions. A counter per channel could never be removed, so channels are hashed into ``SLOTS``
shared counters.
"""

from __future__ import annotations

import zlib
from typing import Final

SLOTS: Final = 1024
"""The number of purge counters.

Deleting a channel forces the clients of all empty channels that share its counter to resynchronize. With this many
counters, that rarely happens.
"""


def slot(realm: str, channel: str) -> int:
    """Return the index of the counter that covers a channel."""
    return zlib.crc32(f"{realm}\n{channel}".encode()) % SLOTS
