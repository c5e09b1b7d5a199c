"""Counts deleted channels, to distinguish a channel that was always empty from one that lost its publications.

A purged or long-idle channel leaves no trace. A client that last saw it empty must not be told that it missed nothing,
so the store counts deletions. A counter per channel could never be removed, so channels are hashed into ``SLOTS``
shared counters.
"""

from __future__ import annotations

import zlib
from typing import Final

SLOTS: Final = 1024
"""Deleting a channel forces clients of empty channels in the same slot to resynchronize. This many slots make that
rare.
"""


def slot(realm: str, channel: str) -> int:
    """Return the index of the counter that covers a channel."""
    return zlib.crc32(f"{realm}\n{channel}".encode()) % SLOTS
