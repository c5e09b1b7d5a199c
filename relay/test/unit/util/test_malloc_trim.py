"""Tests that freed memory is returned to the operating system."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.util.malloc_trim import GROWTH_BYTES, INTERVAL_S_MAX, PAUSE_S, HeapTrimmer, load_trim_function
from relay.util.process_limits import resident_bytes

BLOCK_BYTES = 64 << 10
"""Below the size for which malloc uses mmap."""


class HeapTests(SynchronousTestCase):
    def test_freed_memory_between_blocks_is_released(self) -> None:
        trim = load_trim_function()
        trim()  # Otherwise the blocks may reuse memory that earlier tests freed, and the process does not grow.
        heap = HeapTrimmer(trim)
        blocks = [b"x" * (BLOCK_BYTES + at) for at in range(1024)]
        full = resident_bytes()
        blocks = blocks[15::16]
        heap.poll(0.0)
        self.assertLess(resident_bytes(), full - 512 * BLOCK_BYTES)

    def test_heap_is_trimmed_after_growth(self) -> None:
        size = 50 << 20
        trims: list[int] = []
        heap = HeapTrimmer(lambda: trims.append(size), lambda: size)
        for now_s, grown, count in ((0, GROWTH_BYTES - 1, 0), (1, 1, 0), (PAUSE_S, 0, 1), (2 * PAUSE_S, 0, 1)):
            size += grown
            heap.poll(now_s)
            self.assertEqual(len(trims), count)

    def test_heap_is_trimmed_after_load_drops(self) -> None:
        trims: list[int] = []
        heap = HeapTrimmer(lambda: trims.append(now_s), lambda: 50 << 20)
        for now_s in range(int(2 * INTERVAL_S_MAX)):
            heap.poll(now_s)
        self.assertEqual(trims, [INTERVAL_S_MAX - PAUSE_S, 2 * INTERVAL_S_MAX - PAUSE_S])
