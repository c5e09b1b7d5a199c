"""Drops a ``latest`` frame that arrives after a newer one with the same key."""

from __future__ import annotations

from typing import Final

MEMORY_FRAMES: Final = 4096
"""How many frames may arrive before a key's number counts as outdated.

All keys share the sender's 16-bit counter. Once the others have used half of its range, a quiet key's next number would
look older than its last. The limit is much lower than that, because lost frames use numbers too.
"""
_HALF_U16: Final = 0x8000


class LatestFilter:
    """Remembers the newest number of up to ``keys_max`` keys. The oldest key is evicted first."""

    __slots__ = ("_frame_count", "_keys_max", "_newest_by_key")

    def __init__(self, keys_max: int) -> None:
        self._keys_max = keys_max
        self._frame_count = 0
        self._newest_by_key: dict[int, tuple[int, int]] = {}
        """Each key's newest number, and the count of frames when it arrived."""

    def __len__(self) -> int:
        return len(self._newest_by_key)

    def accept(self, key: int | None, number: int) -> bool:
        """Record a frame, and return whether it is the newest with its key. One without a key always is."""
        self._frame_count += 1
        if key is None:
            return True

        keys = self._newest_by_key
        if key in keys:
            newest, count_on_arrival = keys[key]
            is_newer = 0 < (number - newest) & 0xFFFF < _HALF_U16
            if not is_newer and self._frame_count - count_on_arrival <= MEMORY_FRAMES:
                return False
        elif len(keys) >= self._keys_max:
            del keys[next(iter(keys))]
        keys[key] = number, self._frame_count
        return True
