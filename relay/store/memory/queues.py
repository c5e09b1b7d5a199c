"""In-memory queue storage: each queue's waiting messages and dead letters, indexed by message number."""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec
from zope.interface import implementer

from relay.config.store import Store
from relay.errors import Full, NotFound, RelayError
from relay.interfaces import IQueueStore
from relay.interfaces.last_runs import LAST_RUN_KEY
from relay.interfaces.records import (
    ACKED,
    DEAD,
    REMOVED,
    RETRY,
    REVIVED,
    QueueItem,
    QueuePut,
    QueueSettlement,
    QueueState,
)
from relay.store.age_clock import AgeClock
from relay.store.idempotency import resolve_duplicate, resolve_repeated_run
from relay.store.memory.eviction import EvictingQuota
from relay.store.memory.idempotency import IdempotencyCache
from relay.store.quota import OVERHEAD_BYTES, QUEUE_CLEANUP_FRACTION, READ_BYTES_MAX

COMPACT_SLACK: Final = 64
"""The slack in a queue's list of message numbers, which also holds the numbers of removed messages.

The list is compacted when its length exceeds twice the number of remaining messages plus this slack.
"""
SWEEP_QUEUES: Final = 2000
"""The maximum number of queues that one sweep visits."""
SWEEP_MESSAGES: Final = 20_000
"""The number of messages that one sweep may scan. Only queues that contain expiring messages are scanned."""
EXPIRED_GRACE_MS: Final = 10_000
"""Delay before an expired message is deleted, which gives the dispatcher time to dead-letter it."""


class MessagesByNumber:
    """A collection of messages that supports lookup by number and iteration in ascending order."""

    __slots__ = ("_by_number", "_numbers", "bytes")

    def __init__(self) -> None:
        self.bytes = 0
        self._by_number: dict[int, QueueItem] = {}
        self._numbers: list[int] = []  # may include removed messages

    def __len__(self) -> int:
        return len(self._by_number)

    def __contains__(self, number: int) -> bool:
        return number in self._by_number

    def add(self, item: QueueItem) -> None:
        """Add a message whose number is not in the collection."""
        numbers = self._numbers
        number = item.number
        self._by_number[number] = item
        self.bytes += len(item.frame) + OVERHEAD_BYTES

        if not numbers or numbers[-1] < number:
            numbers.append(number)
            return

        index = bisect_right(numbers, number)
        if index == 0 or numbers[index - 1] != number:
            insort(numbers, number)

    def pop(self, number: int) -> QueueItem:
        """Remove and return the message with this number."""
        item = self._by_number.pop(number)
        self.bytes -= len(item.frame) + OVERHEAD_BYTES
        if len(self._numbers) > 2 * len(self._by_number) + COMPACT_SLACK:
            self._numbers = [candidate for candidate in self._numbers if candidate in self._by_number]
        return item

    def replace(self, number: int, item: QueueItem) -> None:
        """Replace the message with this number by an updated copy."""
        self._by_number[number] = item

    def get(self, number: int) -> QueueItem:
        """Return the message with this number. Raises KeyError."""
        return self._by_number[number]

    def iter_after(self, number: int) -> Iterator[QueueItem]:
        """Yield the messages with higher numbers, in ascending order."""
        for index in range(bisect_right(self._numbers, number), len(self._numbers)):
            item = self._by_number.get(self._numbers[index])
            if item is not None:
                yield item


class MemoryQueue:
    """The contents of one queue. ``id`` is unique within the store."""

    __slots__ = (
        "dead",
        "has_expiring_messages",
        "id",
        "keys_until_ms",
        "last_number",
        "last_runs",
        "name",
        "paused",
        "realm",
        "waiting",
    )

    def __init__(self, realm: str, name: str, number: int, last: int) -> None:
        self.realm = realm
        self.name = name
        self.id = number
        self.last_number = last
        self.keys_until_ms = 0  # when its last idempotency key expires
        self.last_runs: dict[str, tuple[int, int]] = {}  # by key: the number and due time of a schedule's last job
        self.paused = False
        self.has_expiring_messages = False  # whether any waiting message has an expiry time
        self.waiting = MessagesByNumber()
        self.dead = MessagesByNumber()

    @property
    def bytes(self) -> int:
        """The bytes charged to the quota."""
        return self.waiting.bytes + self.dead.bytes

    @property
    def is_in_use(self) -> bool:
        """Whether the queue has messages or is paused."""
        return bool(self.waiting or self.dead or self.paused)

    def get_state(self) -> QueueState:
        """Return the queue's counters."""
        first = next((item.number for item in self.waiting.iter_after(0)), 0)
        return QueueState(
            self.realm, self.name, len(self.waiting), len(self.dead), self.bytes, first, self.last_number, self.paused
        )


@implementer(IQueueStore)
class MemoryQueues:
    """The in-memory implementation of ``IQueueStore``.

    Puts fail with ``Full`` when the queue, the realm, the store or the number of queues is at its limit. Empty queues
    are deleted when their number nears the limit.
    """

    def __init__(self, options: Store, quota: EvictingQuota, now_ms: Callable[[], int], age_clock: AgeClock) -> None:
        self._options = options
        self._quota = quota
        self.bytes = 0
        """The size of all queues. Unlike publications, their messages are never evicted."""
        self._now_ms = now_ms
        self._realms: dict[str, dict[str, MemoryQueue]] = {}
        self._queue_count = 0
        self._next_id = 1
        self._number_floor = 0  # the highest message number used by any deleted queue
        self._keys = IdempotencyCache(options.keys_max, age_clock)
        self._sweep_cursor: Iterator[MemoryQueue] = iter(())

    # --- IQueueStore ----------------------------------------------------------------------------------------------

    def put(self, batch: Sequence[QueuePut], done: Callable[[Sequence[QueuePut]], None]) -> None:
        quota = self._quota
        for index, put in enumerate(batch):
            if put.follows and put.reject_unless_behind(batch[index - 1] if index else None):
                continue
            size = len(put.frame) + OVERHEAD_BYTES
            queue = self._get_queue(put.realm, put.queue)
            if queue is not None and put.key:
                put.number = self._find_original(queue, put)
                if put.number:
                    continue

            if put.queue_bytes_max and (queue.bytes if queue is not None else 0) + size > put.queue_bytes_max:
                refusal = f"the queue is full: its limit is {put.queue_bytes_max} bytes"
            elif size <= put.freed_bytes:
                refusal = ""
            else:
                refusal = quota.make_room(put.realm, size - put.freed_bytes)
            if not refusal and queue is None:
                queue = self._create_queue(put.realm, put.queue)
                if queue is None:
                    refusal = f"the store has {self._queue_count} queues, the limit (store.queues_max)"
            if refusal or queue is None:
                put.error = Full(refusal)
                continue

            number = queue.last_number + 1
            queue.last_number = number
            put.number = number
            queue.waiting.add(
                QueueItem(number, put.at_ms, put.due_ms, put.expires_ms, put.priority, 0, put.ordering_key, put.frame)
            )
            self._charge(put.realm, size)
            if put.expires_ms:
                queue.has_expiring_messages = True
            if put.key.startswith(LAST_RUN_KEY):
                queue.last_runs[put.key] = number, put.digest
            elif put.key:
                self._keys.add(queue.id, put.key, number, put.key_until_ms, put.digest)
                queue.keys_until_ms = max(queue.keys_until_ms, put.key_until_ms)
        done(batch)

    def settle(
        self, batch: Sequence[QueueSettlement], done: Callable[[Sequence[QueueSettlement]], None] | None
    ) -> None:
        for settlement in batch:
            queue = self._get_queue(settlement.realm, settlement.queue)
            is_dead_letter = settlement.action in (REVIVED, REMOVED)
            if queue is None or settlement.number not in (queue.dead if is_dead_letter else queue.waiting):
                settlement.error = NotFound(f"there is no message {settlement.number} in queue {settlement.queue}")
                continue
            self._apply_settlement(queue, settlement)
        if done is not None:
            done(batch)

    def load(
        self,
        realm: str,
        queue: str,
        after: int,
        limit: int,
        dead: bool,
        done: Callable[[Sequence[QueueItem] | RelayError], None],
    ) -> None:
        stored_queue = self._get_queue(realm, queue)
        items: list[QueueItem] = []
        if stored_queue is not None and limit > 0:
            now_ms = self._now_ms()
            bytes_left = READ_BYTES_MAX
            messages = stored_queue.dead if dead else stored_queue.waiting
            for item in messages.iter_after(after):
                if not dead and 0 < item.expires_ms <= now_ms:
                    continue
                items.append(item)
                bytes_left -= len(item.frame)
                if len(items) >= limit or bytes_left <= 0:
                    break
        done(items)

    def states(self, done: Callable[[Sequence[QueueState] | RelayError], None]) -> None:
        done([queue.get_state() for queue in self._list_queues() if queue.is_in_use])

    def purge(self, realm: str, queue: str, dead: bool, done: Callable[[int | RelayError], None]) -> None:
        stored_queue = self._get_queue(realm, queue)
        if stored_queue is None:
            done(0)
            return

        items = stored_queue.dead if dead else stored_queue.waiting
        self._charge(realm, -items.bytes)
        if dead:
            stored_queue.dead = MessagesByNumber()
        else:
            stored_queue.waiting = MessagesByNumber()
        done(len(items))

    def pause(self, realm: str, queue: str, paused: bool, done: Callable[[RelayError | None], None]) -> None:
        """Pause or resume a queue. Fails with ``Full`` if creating the queue would exceed ``queues_max``."""
        stored_queue = self._get_queue(realm, queue)
        if stored_queue is None and paused:
            stored_queue = self._create_queue(realm, queue)
            if stored_queue is None:
                done(Full(f"the store has {self._queue_count} queues, the limit (store.queues_max)"))
                return
        if stored_queue is not None:
            stored_queue.paused = paused
        done(None)

    # --- trimming -------------------------------------------------------------------------------------------------

    def sweep(self) -> None:
        """Remove expired messages from the next batch of queues."""
        now_ms = self._now_ms()
        self._keys.sweep(self._options.trim_rows)
        scan_budget = SWEEP_MESSAGES
        is_nearly_full = self._queue_count >= self._options.queues_max * QUEUE_CLEANUP_FRACTION

        for _ in range(SWEEP_QUEUES):
            queue = next(self._sweep_cursor, None)
            if queue is None:
                self._sweep_cursor = iter(self._list_queues())
                return

            if is_nearly_full and not queue.is_in_use and queue.keys_until_ms <= now_ms and not queue.last_runs:
                self._delete_queue(queue)
            if not queue.has_expiring_messages:
                continue

            scan_budget -= len(queue.waiting)
            expiring = [item for item in queue.waiting.iter_after(0) if item.expires_ms]
            queue.has_expiring_messages = bool(expiring)
            for item in expiring:
                if item.expires_ms + EXPIRED_GRACE_MS <= now_ms:
                    queue.waiting.pop(item.number)
                    self._charge(queue.realm, -len(item.frame) - OVERHEAD_BYTES)
            if scan_budget <= 0:
                return

    # --- helpers --------------------------------------------------------------------------------------------------

    def _find_original(self, queue: MemoryQueue, put: QueuePut) -> int:
        if put.key.startswith(LAST_RUN_KEY):
            return resolve_repeated_run(put, queue.last_runs.get(put.key))
        return resolve_duplicate(put, self._keys.find(queue.id, put.key, put.key_until_ms - put.at_ms))

    def _list_queues(self) -> list[MemoryQueue]:
        return [queue for queues in self._realms.values() for queue in queues.values()]

    def _get_queue(self, realm: str, name: str) -> MemoryQueue | None:
        queues = self._realms.get(realm)
        return queues.get(name) if queues is not None else None

    def _create_queue(self, realm: str, name: str) -> MemoryQueue | None:
        if self._queue_count >= self._options.queues_max:
            return None
        self._queue_count += 1
        queue = MemoryQueue(realm, name, self._next_id, last=self._number_floor)
        self._realms.setdefault(realm, {})[name] = queue
        self._next_id += 1
        return queue

    def _delete_queue(self, queue: MemoryQueue) -> None:
        self._number_floor = max(self._number_floor, queue.last_number)
        queues = self._realms[queue.realm]
        del queues[queue.name]
        if not queues:
            del self._realms[queue.realm]
        self._queue_count -= 1

    def _apply_settlement(self, queue: MemoryQueue, settlement: QueueSettlement) -> None:
        number = settlement.number
        action = settlement.action
        if action in (ACKED, REMOVED):
            messages = queue.waiting if action == ACKED else queue.dead
            item = messages.pop(number)
            self._charge(queue.realm, -len(item.frame) - OVERHEAD_BYTES)
        elif action == RETRY:
            item = queue.waiting.get(number)
            last_error = settlement.reason or item.last_error
            item = msgspec.structs.replace(
                item, deliveries=settlement.deliveries, due_ms=settlement.due_ms, last_error=last_error
            )
            queue.waiting.replace(number, item)
        elif action == DEAD:
            item = queue.waiting.pop(number)
            queue.dead.add(
                msgspec.structs.replace(item, deliveries=settlement.deliveries, reason=settlement.reason, last_error="")
            )
        elif action == REVIVED:
            item = queue.dead.pop(number)
            # Clear the expiry time, or the message would expire again at once.
            queue.waiting.add(
                msgspec.structs.replace(item, deliveries=0, due_ms=settlement.due_ms, expires_ms=0, reason="")
            )
        else:
            raise AssertionError(f"no such action: {action}")

    def _charge(self, realm: str, size: int) -> None:
        self.bytes += size
        self._quota.add(realm, size)
