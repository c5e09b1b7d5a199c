"""Memory that the process has freed goes back to the system.

glibc keeps what is freed in the middle of its heaps, and each thread has heaps of its own. Left alone, a node is as
large as the sum of all peaks that any of them ever had: a snapshot, a crowd of sessions that came and went.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable
from typing import Final

from relay.admin.metrics import resident_bytes

HEAPS: Final = 2
"""Instead of eight for each core. Threads mostly wait, for the disk or for the interpreter."""
M_ARENA_MAX: Final = -8
PAUSE_S: Final = 10.0
"""Between two trims, at least: each walks all free blocks."""
GROWTH_BYTES: Final = 1 << 20
GROWTH_SHARE: Final = 1 / 128
"""A process that has grown by less than the larger of these two since the last trim is left alone …"""
ALONE_S: Final = 300.0
"""… but no longer than this: what it frees does not show in its size."""


def share_heaps() -> None:
    """Have threads that begin from now on share ``HEAPS``: a trim does not reach the end of a thread's own."""
    library = ctypes.CDLL(None)
    if hasattr(library, "malloc_trim") and "MALLOC_ARENA_MAX" not in os.environ:
        library.mallopt(M_ARENA_MAX, HEAPS)


def trimmer() -> Callable[[], object]:
    """What gives free pages back; other C libraries than glibc do that by themselves."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    return (lambda: None) if trim is None else (lambda: trim(ctypes.c_size_t(0)))


class HeapTrimmer:
    """One per process. ``size()``: its resident bytes."""

    def __init__(self, trim: Callable[[], object], size: Callable[[], int] = resident_bytes) -> None:
        self._trim = trim
        self._size = size
        self._trimmed_bytes = size()
        self._due_s = 0.0
        self._alone_s = 0.0

    def look(self, now_s: float) -> None:
        """Trim, if the process has grown, or has not been for long."""
        if now_s < self._due_s:
            return
        self._due_s = now_s + PAUSE_S
        self._alone_s += PAUSE_S
        grown = self._size() - self._trimmed_bytes >= max(GROWTH_BYTES, self._trimmed_bytes * GROWTH_SHARE)
        if grown or self._alone_s >= ALONE_S:
            self._trim()
            self._trimmed_bytes, self._alone_s = self._size(), 0.0
