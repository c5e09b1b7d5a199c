"""Recounts the messages in a queue that appears to be full.

The store deletes expired messages silently, so a queue without consumers could otherwise appear full forever. The
recount reads the queue in chunks and lowers its counters. It runs at most once per ``PERIOD_S`` for each queue.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from relay import errors
from relay.core.queues.window import OVERHEAD_BYTES
from relay.interfaces.records import is_end

if TYPE_CHECKING:
    from relay.core.queues.queue import Queue
    from relay.interfaces import IQueueStore
    from relay.interfaces.records import QueueItem

PERIOD_S: Final = 10.0
CHUNK: Final = 1000
CHUNK_BYTES: Final = 8_388_608


class Recount:
    """One recount of one queue.

    ``call_soon(f)`` must call ``f`` in a later reactor iteration. ``done`` is called at the end.
    """

    def __init__(
        self,
        queue: Queue,
        store: IQueueStore,
        call_soon: Callable[[Callable[[], None]], object],
        done: Callable[[], None],
    ) -> None:
        self._queue = queue
        self._store = store
        self._call_soon = call_soon
        self._done = done
        self._after = 0
        self._limit = CHUNK
        self._counted = 0
        self._counted_bytes = 0
        self._waiting_at_start = queue.waiting
        self._bytes_at_start = queue.bytes

    def step(self) -> None:
        """Read the next chunk."""
        self._limit = self._queue.estimate_count(CHUNK_BYTES, CHUNK)
        self._store.load(self._queue.realm, self._queue.name, self._after, self._limit, False, self._loaded)

    def _loaded(self, items: Sequence[QueueItem] | errors.RelayError) -> None:
        if isinstance(items, errors.RelayError):
            self._done()
            return

        for item in items:
            self._counted_bytes += len(item.frame) + OVERHEAD_BYTES
        self._counted += len(items)
        if not is_end(items, self._limit):
            self._after = items[-1].number
            self._call_soon(self.step)
            return

        queue = self._queue
        # Add any growth of the queue during the recount. A new message may be counted twice, but that can only make the
        # result too high, never too low.
        waiting = max(0, min(queue.waiting, self._counted + max(0, queue.waiting - self._waiting_at_start)))
        queue.count_expired(queue.waiting - waiting)
        queue.waiting = waiting
        if not queue.dead:
            queue.bytes = max(0, min(queue.bytes, self._counted_bytes + max(0, queue.bytes - self._bytes_at_start)))
        self._done()
