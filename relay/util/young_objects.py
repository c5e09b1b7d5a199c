"""Keeps the cycle collector's young generation small, so that collecting it is quick.

Python starts a collection when allocations exceed deallocations by a threshold. While sessions are closing, that count
stays near zero, however many new objects there are, and they pile up for one long collection. The node therefore counts
the young objects itself. A timer is not enough for this, because thousands of connections can close in one reactor
iteration.
"""

from __future__ import annotations

import gc
from typing import Final

CLOSES_PER_CHECK: Final = 200
"""The number of closed connections and sessions after which the young objects are counted."""


def count_objects(generation: int | None = None) -> int:
    """Return the size of a generation, or of all, without letting another thread run while the objects are listed.

    The list can include a tuple that another thread is still filling. If that thread resumed while the list held a
    second reference, its ``tuple(iterator)`` would raise ``SystemError``. Threads switch only between bytecodes, so
    ``map`` is used to create, measure and release the list within one call.
    """
    return next(map(len, map(gc.get_objects, [generation])))


class YoungObjects:
    """Collects the young generations when they have grown too large.

    Attributes:
        limit: The number of young objects above which they are collected. It is 0, which disables the checks, unless
            the node owns the process.
    """

    def __init__(self) -> None:
        self.limit = 0
        self._closes = 0

    def check(self) -> None:
        """Collect the young objects if there are more than ``limit``."""
        self._closes = 0
        if self.limit and count_objects(generation=0) > self.limit:
            gc.collect(1)

    def count_close(self) -> None:
        """Record that a connection or session has closed, and ``check`` after every ``CLOSES_PER_CHECK`` of them."""
        self._closes += 1
        if self._closes >= CLOSES_PER_CHECK:
            self.check()


young_objects: Final = YoungObjects()
"""The one instance. Like the collector, it belongs to the process."""
