"""The in-memory window of a queue, which decides which message is delivered next.

    store ──load / put──▶ offer ─┬─▶ ready (3 priorities) ──next──▶ leased ──▶ settling ──▶ out
                                 ├─▶ delayed     not due yet                  │ retry
                                 ├─▶ blocked     by its ordering key          ▼
                                 └─▶ skipped     left in the store         retrying

A queue can be much larger than memory, so only a part of it is loaded: the window. Messages are loaded in the order of
their numbers, starting after ``cursor``. Two kinds of message cannot be delivered yet:

- A *delayed* message has a delivery time in the future. The window keeps the delayed messages that are due soonest.
- A *blocked* message is waiting for an earlier message with the same ordering key. The window keeps the first blocked
  messages that it finds.

Other delayed and blocked messages are *skipped*: they stay in the store, and ``loader`` reads them again later without
moving the cursor. Delayed messages are found through ``skipped_delays`` when they are due. For an ordering key, the
window remembers the first skipped number, and is *refilled* from there when no message with that key is left in memory.

For each ordering key, only the first message can be ready, leased or retrying; the others are blocked. A delayed
message does not block the other messages with its key until it is due.

Two invariants hold:

- A message is never in both ``entries`` and ``settling``. The latter holds settled messages until the store has
  confirmed their settlement.
- If a message has been skipped because it was blocked, no later message with the same ordering key is in memory.

If a backlog mixes priorities, ``lookahead`` also loads messages out of turn, without moving the cursor.
"""

from __future__ import annotations

import heapq
from collections import deque
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from relay.core.queues.crashes.marks import CrashMark, add_mark, split_mark
from relay.core.queues.refunds import add_refunds, split_refunds
from relay.core.queues.skipped_delays import SkippedDelays
from relay.interfaces.records import PRIORITIES, QueueItem
from relay.util.timer_wheel import TimerEntry

if TYPE_CHECKING:
    from relay.core.queues.consumers import Consumer
    from relay.core.queues.priority_index import PriorityIndex
    from relay.core.queues.queue import Queue
    from relay.interfaces.records import QueuePut

READY: Final = 0
LEASED: Final = 1
RETRYING: Final = 2
DELAYED: Final = 3
BLOCKED: Final = 4
SETTLING: Final = 5
OUT: Final = 6
STATES: Final = 7

OVERHEAD_BYTES: Final = 128
"""Per-message overhead added to the frame size, matching the stores' accounting."""
CANCELLED_MARK: Final = "$cancelled while it was running"
"""The stored last error of a job that was cancelled while it was running. It must not be delivered again."""
CATCH_UP_WINDOWS_MAX: Final = 16
"""How far a refill may start before the message that is needed, in multiples of the window's size."""


class WindowEntry(TimerEntry):
    """A queue message in memory.

    The entry also serves as a timer. Depending on ``state``, it fires when the lease expires, the delay ends or a retry
    is due. ``consumer`` is the consumer that holds the message, or that held it last. ``progress`` is what that
    consumer has reported for a tracked job, in JSON. ``is_abandoned`` is set by ``SettlementHandler.abandon``.
    """

    __slots__ = (
        "at_ms",
        "consumer",
        "crash_mark",
        "deliveries",
        "due_ms",
        "expires_ms",
        "frame",
        "is_abandoned",
        "is_cancelled",
        "key",
        "last_error",
        "may_be_tracked",
        "number",
        "priority",
        "progress",
        "queue",
        "refunds",
        "size",
        "state",
        "stops",
        "was_expiry_postponed",
    )

    def __init__(
        self,
        queue: Queue,
        number: int,
        at_ms: int,
        due_ms: int,
        expires_ms: int,
        priority: int,
        deliveries: int,
        key: str,
        frame: bytes,
    ) -> None:
        self.bucket = None
        self.queue = queue
        self.number = number
        self.at_ms = at_ms
        self.due_ms = due_ms
        self.expires_ms = expires_ms
        self.priority = priority
        self.deliveries = deliveries
        self.refunds = 0
        self.stops = 0
        self.was_expiry_postponed = False
        self.key = key
        self.frame = frame
        self.size = len(frame) + OVERHEAD_BYTES
        self.state = OUT
        self.consumer: Consumer | None = None
        self.is_abandoned = False
        self.is_cancelled = False
        self.crash_mark: CrashMark | None = None
        self.last_error = ""
        self.may_be_tracked = True  # A delivery decodes the frame, and then rules that out for most messages.
        self.progress = b""

    @classmethod
    def of(cls, queue: Queue, item: QueueItem) -> WindowEntry:
        """Create an entry from a message loaded from the store."""
        entry = cls(
            queue,
            item.number,
            item.at_ms,
            item.due_ms,
            item.expires_ms,
            item.priority,
            item.deliveries,
            item.ordering_key,
            item.frame,
        )
        if item.last_error:
            entry.is_cancelled = item.last_error == CANCELLED_MARK
            entry.crash_mark, text = split_mark(item.last_error)
            entry.refunds, entry.stops, entry.last_error = split_refunds(text)
        return entry

    @property
    def all_deliveries(self) -> int:
        """The number of deliveries that handlers and followers are told, which includes the ``refunds``."""
        return self.deliveries + self.refunds

    def stored_error(self, mark: CrashMark | None) -> str:
        """Return the text to store as the last error, with the refunds and a crash mark."""
        return add_mark(mark, add_refunds(self.refunds, self.stops, self.last_error))

    def __lt__(self, other: WindowEntry) -> bool:
        return self.number < other.number

    def expire(self) -> None:
        """Handle the timer: the lease has expired or the message is due."""
        self.queue.registry.settlement_handler.on_timer(self)


class OrderingKeyQueue:
    """The messages that share an ordering key.

    Only ``first`` may be delivered. ``others`` is a heap of the messages that are waiting for it.
    """

    __slots__ = ("first", "others")

    def __init__(self, first: WindowEntry) -> None:
        self.first = first
        self.others: list[WindowEntry] = []


class MemoryUsage:
    """The total size of the messages in all of a node's windows, and that of their priority indexes.

    When you discard a window, call its ``release``.
    """

    __slots__ = ("bytes", "index_bytes")

    def __init__(self) -> None:
        self.bytes = 0
        self.index_bytes = 0


class QueueWindow:
    """Holds the in-memory messages of one queue, and tracks their states.

    Attributes:
        size: Maximum number of ready messages. Delayed and blocked messages are each limited to half of this.
            If some ordering keys have used up that half, the others share a second one. Beyond that, each key may
            have half of ``size`` blocked, within an equal share of ``bytes_max``.
        bytes_max: Maximum total size of the ready messages.
        total_bytes: The size of all messages in the window, including those being settled. It is part of
            ``memory.bytes``.
    """

    __slots__ = (
        "bytes_max",
        "caught_up",
        "counts",
        "cursor",
        "delayed",
        "drained_keys",
        "entries",
        "highest_read",
        "is_read_outdated",
        "key_queues",
        "latest_due_ms",
        "memory",
        "missed",
        "priority_index",
        "ready",
        "ready_bytes",
        "refill_count",
        "settling",
        "size",
        "skipped_delays",
        "skipped_keys",
        "stale",
        "started_at",
        "total_bytes",
    )

    def __init__(self, size: int, bytes_max: int, memory: MemoryUsage, started_at: float) -> None:
        self.size = size
        self.started_at = started_at  # when the window was created, or its queue last resumed
        self.priority_index: PriorityIndex | None = None
        self.memory = memory
        self.total_bytes = 0
        self.bytes_max = bytes_max
        self.ready_bytes = 0
        self.entries: dict[int, WindowEntry] = {}
        self.ready: tuple[deque[WindowEntry], ...] = tuple(deque() for _ in range(PRIORITIES))
        self.counts = [0] * STATES
        self.delayed: dict[WindowEntry, None] = {}
        self.key_queues: dict[str, OrderingKeyQueue] = {}
        self.settling: dict[int, WindowEntry] = {}
        self.stale: set[int] = set()
        """The numbers of messages that were settled during the current store read. The read may still return them."""
        self.is_read_outdated = False
        """Whether a due time was changed during the current store read, which must therefore be repeated."""
        self.cursor = 0
        self.highest_read = 0
        """The highest message number that a store read has returned."""
        self.caught_up = False
        """Whether every stored message is in memory or has been skipped."""
        self.missed = False
        """Whether a message was stored during the current store read, but was not added to the window."""
        self.latest_due_ms = 0
        """An upper bound for the due times in ``delayed``."""
        self.skipped_delays: SkippedDelays | None = None
        self.skipped_keys: dict[str, int] = {}
        """For each ordering key with skipped messages, the number from which they were skipped."""
        self.drained_keys: dict[str, None] = {}
        """The ordering keys that may need a refill, in the order in which they ran out of messages."""
        self.refill_count = size
        """The number of messages to read in the next refill. It follows the number that the last one could use."""

    def release(self) -> None:
        """Stop counting this window's memory, before it is discarded."""
        self.memory.bytes -= self.total_bytes
        self.drop_priority_index()

    # --- loading ------------------------------------------------------------------------------------------------------

    @property
    def holds_whole_queue(self) -> bool:
        """Whether every waiting message is in memory."""
        return self.caught_up and not self.skipped_keys and not self.skipped_delays

    def knows(self, number: int) -> bool:
        """Return whether a message is in the window or has just been settled."""
        return number in self.entries or number in self.settling or number in self.stale

    def load_count(self) -> int:
        """Return how many messages to load.

        The result is 0 if enough messages are ready, or if none are left to load.
        """
        has_due_block = self.skipped_delays is not None and self.skipped_delays.has_due_block
        if self.caught_up and not self.drained_keys and not has_due_block:
            return 0

        ready = self.counts[READY]
        if ready * 2 >= self.size or (ready and self.ready_bytes >= self.bytes_max):
            return 0
        return self.size - ready

    def has_capacity(self, urgent: bool) -> bool:
        """Return whether a newly stored message fits. If ``urgent`` is true, the limits are doubled."""
        factor = 2 if urgent else 1
        return self.counts[READY] < self.size * factor and (
            self.ready_bytes < self.bytes_max * factor or not self.counts[READY]
        )

    def add_first_of_key(self, entry: WindowEntry) -> None:
        """Add a due message that waits for no other, even if later ones with its ordering key have been skipped."""
        if entry.key:
            self.key_queues[entry.key] = OrderingKeyQueue(entry)
        self.entries[entry.number] = entry
        self.make_ready(entry)

    def offer(self, entry: WindowEntry, now_ms: int) -> bool:
        """Add a stored message to the window. Return False if it was skipped."""
        if entry.due_ms > now_ms:
            return self._offer_now(entry, RETRYING) if entry.deliveries else self._offer_delayed(entry)
        return self._offer_now(entry, READY)

    def _offer_now(self, entry: WindowEntry, state: int) -> bool:
        """Add a message that is due, or one that is waiting for a retry after a restart.

        A message that is waiting for a retry blocks later messages with the same ordering key.
        """
        key = entry.key
        if key and not self._add_to_key_queue(entry):
            return False
        self.entries[entry.number] = entry
        if key and self.key_queues[key].first is not entry:
            self.move(entry, BLOCKED)
        elif state == READY:
            self.make_ready(entry)
        else:
            self.move(entry, RETRYING)
        return True

    def _offer_delayed(self, entry: WindowEntry) -> bool:
        if self.counts[DELAYED] * 2 >= self.size:
            latest = entry
            if entry.due_ms < self.latest_due_ms:
                latest = max(entry, *reversed(self.delayed), key=attrgetter("due_ms"))
                self.latest_due_ms = latest.due_ms
            if self.skipped_delays is None:
                self.skipped_delays = SkippedDelays()
            self.skipped_delays.add(latest.number, latest.due_ms)
            if latest is entry:
                return False
            latest.cancel()
            self.forget(latest)

        self.latest_due_ms = max(self.latest_due_ms, entry.due_ms)
        self.entries[entry.number] = entry
        self.move(entry, DELAYED)
        return True

    def _add_to_key_queue(self, entry: WindowEntry) -> bool:
        """Add a message to the queue for its ordering key. Return False if it was skipped."""
        key = entry.key
        first_skipped = self.skipped_keys.get(key)
        key_queue = self.key_queues.get(key)
        if key_queue is not None and key_queue.first is entry:
            return True  # It has kept its key while its result was being stored, and that has failed.
        if first_skipped is not None and first_skipped <= entry.number:
            return False

        if key_queue is None:
            self.key_queues[key] = OrderingKeyQueue(entry)
        elif not self._can_block(key_queue):
            self.skipped_keys[key] = entry.number
            return False
        else:
            heapq.heappush(key_queue.others, entry)
        return True

    def _can_block(self, key_queue: OrderingKeyQueue) -> bool:
        """Return whether one more message may wait in memory for this ordering key."""
        blocked = self.counts[BLOCKED]
        if blocked * 2 < self.size:
            return True
        fair_share = self.size // (2 * len(self.key_queues))
        if blocked < self.size and len(key_queue.others) < fair_share:
            return True
        return len(key_queue.others) < self._read_ahead_count(key_queue)

    def _read_ahead_count(self, key_queue: OrderingKeyQueue) -> int:
        """Return how many blocked messages of one key fit in that key's share of ``bytes_max``."""
        if self.total_bytes >= self.bytes_max:
            return 0
        share_bytes = self.bytes_max // len(self.key_queues)
        return min(share_bytes // key_queue.first.size, self.size // 2)

    def refill_start(self, needed_number: int) -> int:
        """Return the number from which to read, on the way to ``needed_number``.

        Keys that are a little behind and have space are refilled first. They then share the following reads, whereas
        keys that drift apart each read the same messages again.
        """
        start = needed_number
        lowest_start = needed_number - CATCH_UP_WINDOWS_MAX * self.size
        for key, number in self.skipped_keys.items():
            if lowest_start <= number < start:
                key_queue = self.key_queues.get(key)
                if key_queue is None or len(key_queue.others) * 2 < self._read_ahead_count(key_queue):
                    start = number
        return start

    def next_refill_number(self) -> int:
        """Return the first skipped number of the next key that needs a refill, or 0. Drop the keys that need none."""
        while self.drained_keys:
            key = next(iter(self.drained_keys))
            if key in self.skipped_keys and key not in self.key_queues:
                if self.skipped_keys[key] <= self.cursor:
                    return self.skipped_keys[key]
                del self.skipped_keys[key]  # the cursor has yet to pass its messages
            del self.drained_keys[key]
        return 0

    # --- the priority index -------------------------------------------------------------------------------------------

    def add_to_index(self, index: PriorityIndex, message: QueueItem | QueuePut, now_ms: int) -> None:
        """Record the next stored message in ``index``, unless it has been settled meanwhile."""
        index.cursor = message.number
        entry = self.entries.get(message.number)
        if entry is not None:
            is_delayed = entry.state == DELAYED
            index.add(message, is_loaded=not is_delayed, is_delayed=is_delayed)  # A delayed one can be evicted again.
        elif not self.knows(message.number):
            is_retrying = isinstance(message, QueueItem) and message.deliveries > 0
            index.add(message, is_loaded=False, is_delayed=message.due_ms > now_ms and not is_retrying)

    def remove_from_index(self, number: int, key: str = "") -> None:
        """Let the successor of a message that is settled or gone overtake the window."""
        if self.priority_index is None:
            return
        for successor_number, priority in self.priority_index.remove(number, key):
            entry = self.entries.get(successor_number)
            if entry is None or entry.state == DELAYED:
                self.priority_index.add_candidate(successor_number, priority)

    def drop_priority_index(self) -> None:
        """Discard the index. It is built again if it is needed."""
        if self.priority_index is not None:
            self.priority_index.release()
            self.priority_index = None

    # --- states ---------------------------------------------------------------------------------------------------

    def move(self, entry: WindowEntry, state: int) -> None:
        """Change a message's state, and update the counts and sizes."""
        counts = self.counts
        old = entry.state
        counts[old] -= 1
        counts[state] += 1

        if old == OUT:
            self.total_bytes += entry.size
            self.memory.bytes += entry.size
        elif state == OUT:
            self.total_bytes -= entry.size
            self.memory.bytes -= entry.size

        if old == READY:
            self.ready_bytes -= entry.size
        elif old == DELAYED:
            del self.delayed[entry]
        if state == READY:
            self.ready_bytes += entry.size
        elif state == DELAYED:
            self.delayed[entry] = None
        entry.state = state

    def make_ready(self, entry: WindowEntry, first: bool = False) -> None:
        """Mark a message as ready for delivery. If ``first`` is true, it goes ahead of others of the same priority."""
        self.move(entry, READY)
        level = self.ready[entry.priority]
        if first:
            level.appendleft(entry)
        else:
            level.append(entry)

    def mark_due(self, entry: WindowEntry) -> None:
        """Handle a delayed or retrying message that has become due."""
        if entry.state == DELAYED:
            self.forget(entry)
            self._offer_now(entry, READY)
        else:
            self.make_ready(entry)

    def next(self) -> WindowEntry | None:
        """Return the next message to deliver. It stays ready until you call ``lease`` or ``settle``."""
        for level in self.ready:
            while level:
                entry = level[0]
                if entry.state == READY:
                    return entry
                level.popleft()  # its previous holder settled or renewed it
        return None

    def lease(self, entry: WindowEntry) -> None:
        """Mark the message returned by ``next`` as leased."""
        self.ready[entry.priority].popleft()
        self.move(entry, LEASED)

    def set_progress(self, entry: WindowEntry, progress: bytes) -> None:
        """Replace a job's progress, which counts towards the window's size."""
        growth = len(progress) - len(entry.progress)
        self.total_bytes += growth
        self.memory.bytes += growth
        entry.progress = progress

    def settle(self, entry: WindowEntry, keeps_key: bool = False) -> WindowEntry | None:
        """Start settling a message, whatever its state. It stays in ``settling`` until the store confirms.

        Returns the next message with the same ordering key if that message is now unblocked, otherwise None. With
        ``keeps_key``, it stays blocked until you call ``release_key``.
        """
        entry.cancel()
        number = entry.number
        del self.entries[number]
        self.settling[number] = entry
        self.move(entry, SETTLING)
        if not entry.key or keeps_key:
            return None
        return self.release_key(entry)

    def release_key(self, entry: WindowEntry) -> WindowEntry | None:
        """Unblock and return the message that waits for a settled one, if there is any."""
        self.remove_from_index(entry.number, entry.key)
        return self._leave_key_queue(entry)

    def settled(self, entry: WindowEntry, reading: bool) -> None:
        """Drop a message once the store has confirmed its settlement.

        ``reading`` is whether a store read is in progress.
        """
        if self.settling.pop(entry.number, None) is not None:
            self.move(entry, OUT)
            if entry.progress:
                self.set_progress(entry, b"")
            if reading:
                self.stale.add(entry.number)

    def forget(self, entry: WindowEntry) -> None:
        """Remove a message from memory without settling it."""
        del self.entries[entry.number]
        self.move(entry, OUT)

    def rescan(self, number: int) -> None:
        """Reload the queue from message ``number`` to the end."""
        self.drop_priority_index()  # Later messages with the same ordering key must wait for this one.
        self.cursor = min(self.cursor, number - 1)
        self.caught_up = False

    def _unblock(self, entry: WindowEntry) -> None:
        # A message that has failed can be loaded behind an earlier one that was delayed or dead at the time.
        registry = entry.queue.registry
        if entry.deliveries and entry.due_ms > registry.now_ms():
            self.move(entry, RETRYING)
            registry.loader.set_timer(entry, registry.now_ms())
        else:
            self.make_ready(entry)

    def _leave_key_queue(self, entry: WindowEntry) -> WindowEntry | None:
        key = entry.key
        key_queue = self.key_queues.get(key)
        if key_queue is None:
            return None
        if key_queue.first is not entry:
            if entry in key_queue.others:
                key_queue.others.remove(entry)
                heapq.heapify(key_queue.others)
            return None

        if key_queue.others:
            key_queue.first = first = heapq.heappop(key_queue.others)
            if first.state == BLOCKED:
                self._unblock(first)
            return first

        del self.key_queues[key]
        if key in self.skipped_keys:
            self.drained_keys[key] = None
        return None
