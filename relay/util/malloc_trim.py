"""Returns freed memory to the operating system.

glibc retains memory freed in the middle of its heaps, and gives threads separate heaps (arenas). Without trimming, each
arena stays at its peak size, so the memory used for a snapshot or a burst of sessions is never released.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable
from typing import Final

from relay.util.process_limits import c_function, resident_bytes

ARENAS_MAX: Final = 2
"""The maximum number of arenas. glibc's default is eight per core.

Two are enough, because the node's threads mostly wait for the disk or the GIL.
"""
MAPPED_BYTES_MIN: Final = 4 << 20
SPARE_BYTES_MAX: Final = 8 << 20
"""The free space that glibc keeps at the top of a heap between trims.

With glibc's default, a node that handles a stream of large messages would return pages to the kernel and request them
again in every reactor iteration.
"""
M_TRIM_THRESHOLD: Final = -1
M_MMAP_THRESHOLD: Final = -3
M_ARENA_MAX: Final = -8
PAUSE_S: Final = 10.0
"""The minimum interval between trims. A trim is costly, because it visits every free block."""
GROWTH_BYTES: Final = 1 << 20
GROWTH_SHARE: Final = 1 / 128
"""A trim is due once the process has grown by this fraction since the last trim, and by at least ``GROWTH_BYTES``."""
INTERVAL_S_MAX: Final = 300.0
"""The maximum interval between trims.

The heap is trimmed this often even if the process has not grown, because the size of the process does not show how much
of its memory has been freed.
"""


def tune_malloc() -> None:
    """Make threads that start from now on share at most ``ARENAS_MAX`` arenas, and set glibc's thresholds.

    Trimming cannot release the free space at the top of a thread's arena. Each additional arena therefore holds on to
    some unused memory, which is why their number is limited.
    """
    if c_function("malloc_trim") is None:
        return
    mallopt = c_function("mallopt")
    for variable, parameter, value in (
        ("MALLOC_ARENA_MAX", M_ARENA_MAX, ARENAS_MAX),
        ("MALLOC_MMAP_THRESHOLD_", M_MMAP_THRESHOLD, MAPPED_BYTES_MIN),
        ("MALLOC_TRIM_THRESHOLD_", M_TRIM_THRESHOLD, SPARE_BYTES_MAX),
    ):
        if variable not in os.environ:
            mallopt(parameter, value)


def load_trim_function() -> Callable[[], object]:
    """Return a function that releases free memory pages.

    Without glibc, the function does nothing, because other C libraries do not need trimming.
    """
    trim = c_function("malloc_trim")
    if trim is None:
        return lambda: None
    return lambda: trim(ctypes.c_size_t(0))


class HeapTrimmer:
    """Trims the process's heap periodically. ``size`` returns the resident size in bytes."""

    def __init__(self, trim: Callable[[], object], size: Callable[[], int] = resident_bytes) -> None:
        self._trim = trim
        self._size = size
        self._trimmed_bytes = size()
        self._due_s = 0.0
        self._since_trim_s = 0.0

    def poll(self, now_s: float) -> None:
        """Trim the heap if the process has grown, or if the last trim was ``INTERVAL_S_MAX`` seconds ago."""
        if now_s < self._due_s:
            return
        self._due_s = now_s + PAUSE_S
        self._since_trim_s += PAUSE_S

        has_grown = self._size() - self._trimmed_bytes >= max(GROWTH_BYTES, self._trimmed_bytes * GROWTH_SHARE)
        if has_grown or self._since_trim_s >= INTERVAL_S_MAX:
            self._trim()
            self._trimmed_bytes = self._size()
            self._since_trim_s = 0.0
