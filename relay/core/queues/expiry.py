"""Forgets the queues without consumers whose messages have all expired.

The store deletes expired messages silently. Such a queue would otherwise stay in memory, and count towards
``queue_limits.queues_max``, until the node restarts. This node's clock decides only when to ask the store.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from relay.errors import RelayError
from relay.util.timer_wheel import TimerCall

if TYPE_CHECKING:
    from relay.core.queues.queue import Queue
    from relay.core.queues.registry import QueueRegistry
    from relay.interfaces.records import QueueItem

PASS_S: Final = 10.0
"""The pause between two passes over all queues."""
STEP_S: Final = 0.1
QUEUES_PER_STEP: Final = 5000
READS_MAX: Final = 100

NEVER_MS: Final = 1 << 62
UNKNOWN_MS: Final = 0
READING_MS: Final = -1
"""The value of ``Queue.occupied_until_ms`` during a read. Whatever could outdate the result overwrites it."""


class ExpirySweep:
    """Reads the first message of each queue that may have become empty."""

    def __init__(self, registry: QueueRegistry) -> None:
        self._registry = registry
        self._remaining: list[Queue] = []
        self._read_count = 0
        self._timer = TimerCall(self._step)
        self._is_running = False

    def start(self) -> None:
        """Start sweeping, unless the sweep is already running."""
        if not self._is_running:
            self._is_running = True
            self._registry.wheel.add(self._timer, PASS_S)

    def stop(self) -> None:
        """Stop sweeping, because no queue is left."""
        self._is_running = False
        self._timer.cancel()
        self._remaining = []

    def _step(self) -> None:
        registry = self._registry
        remaining = self._remaining = self._remaining or list(registry.queues.values())
        now_ms = registry.now_ms()
        reads_left = READS_MAX - self._read_count
        for _ in range(min(QUEUES_PER_STEP, len(remaining))):
            if not reads_left:
                break
            queue = remaining.pop()
            if UNKNOWN_MS <= queue.occupied_until_ms <= now_ms and self._is_idle(queue):
                reads_left -= 1
                self._read(queue)
        if self._is_running:  # A store that answers at once may have emptied the last queue.
            registry.wheel.add(self._timer, STEP_S if remaining else PASS_S)

    def _is_idle(self, queue: Queue) -> bool:
        if queue.window is not None or queue.putting or queue.settling or queue.is_awaiting_claims:
            return False
        return queue.waiting > 0 and self._registry.find(queue.realm, queue.name) is queue

    def _read(self, queue: Queue) -> None:
        queue.occupied_until_ms = READING_MS
        self._read_count += 1
        self._registry.store.load(queue.realm, queue.name, 0, 1, False, partial(self._on_read, queue))

    def _on_read(self, queue: Queue, items: Sequence[QueueItem] | RelayError) -> None:
        self._read_count -= 1
        if queue.occupied_until_ms != READING_MS:
            return
        queue.occupied_until_ms = UNKNOWN_MS
        if isinstance(items, RelayError) or not self._is_idle(queue):
            return  # The next pass tries again.
        if items:
            queue.occupied_until_ms = items[0].expires_ms or NEVER_MS
            return

        queue.count_expired(queue.waiting)
        queue.on_purged()
