"""Estimates the memory of a buffer whose items are shared with other buffers.

A broadcast is in the buffers of thousands of sessions, but in memory only once. Each holder is therefore charged the
item's size divided by its reference count, much as Linux computes the proportional set size of a process. Reading
CPython's reference counts afterwards means that delivering a message needs no bookkeeping.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

SAMPLE_SIZE: Final = 4
SAMPLE_ERROR_MAX: Final = 0.25
"""A sample is representative if it predicts the buffer's total size to within this fraction."""


def _reference_counts[Item](items: Iterable[Item]) -> Iterator[tuple[Item, int]]:
    for item in items:
        count = sys.getrefcount(item)
        yield item, count


# The number of references that counting itself adds depends on the version of Python.
_OWN_REFERENCES: Final = next(_reference_counts([object()]))[1] - 1


def with_holder_counts[Item](items: Iterable[Item]) -> Iterator[tuple[Item, int]]:
    """Yield each item with the number of references to it. ``items`` must not be a copy of the buffer."""
    for item, count in _reference_counts(items):
        yield item, max(1, count - _OWN_REFERENCES)


def proportional_bytes[Item](items: Iterable[Item], size_of: Callable[[Item], int]) -> int:
    """Return one holder's share of the memory of ``items``."""
    return int(sum(size_of(item) / holders for item, holders in with_holder_counts(items)))


def estimate_proportional_bytes[Entry, Item](
    buffer: Sequence[Entry], total_bytes: int, item_of: Callable[[Entry], Item], size_of: Callable[[Item], int]
) -> int:
    """Estimate ``proportional_bytes`` from a sample, unless the sizes of the items vary too much.

    Args:
        total_bytes: The sum of the sizes of all items.
        item_of: Returns the part of an entry that may be shared.
    """
    if len(buffer) > SAMPLE_SIZE:
        stride = len(buffer) // SAMPLE_SIZE
        indexes = range(random.randrange(stride), stride * SAMPLE_SIZE, stride)
        sample = (item_of(buffer[index]) for index in indexes)
        sample_bytes = 0
        sample_share = 0.0
        for item, holders in with_holder_counts(sample):
            size = size_of(item)
            sample_bytes += size
            sample_share += size / holders

        predicted_bytes = sample_bytes * len(buffer) / SAMPLE_SIZE
        if abs(predicted_bytes - total_bytes) < total_bytes * SAMPLE_ERROR_MAX:
            return int(total_bytes * sample_share / sample_bytes)
    return proportional_bytes(map(item_of, buffer), size_of)
