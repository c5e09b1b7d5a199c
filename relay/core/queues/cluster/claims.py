"""Restores leases after a queue's leader changes, so that messages in progress are not delivered twice.

A lease reserves a delivered message for one consumer. Leases exist only in the leader's memory, so each consumer tells
the new leader which messages it holds. These reports are called claims.

The new leader finds each claimed message in memory, or loads it with ``read_claimed``, and leases it to the consumer.
A claim can arrive too late for that:

- If the message has been delivered to another consumer, an acknowledgement from either consumer is accepted
  (``reassign``).
- If the message has already been settled, the consumer's acknowledgement succeeds but changes nothing.

Two consumers claim the same message if one's node was paused, and the other got the message meanwhile. The newer
attempt then gets the lease, whichever claim arrives first.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay import errors
from relay.core.queues.crashes.marks import CrashMark
from relay.core.queues.window import LEASED, READY, RETRYING, WindowEntry
from relay.interfaces.records import is_end

if TYPE_CHECKING:
    from relay.core.queues.consumers import Consumer
    from relay.core.queues.queue import Queue
    from relay.interfaces.records import QueueItem

log = Logger()

READ_RETRY_S: Final = 1.0
"""Seconds to wait before retrying a failed store read."""


def claim(queue: Queue, consumer: Consumer, number: int) -> None:
    """Record that ``consumer`` holds a message.

    The consumer must already have joined ``queue``. Call ``read_claimed`` afterwards.
    """
    if number in consumer.held:
        return
    _record_claim(consumer, number)
    consumer.held[number] = None

    window = queue.window
    assert window is not None
    entry = window.entries.get(number)
    if entry is None and not window.knows(number):
        queue.claims = queue.claims or {}
        if number not in queue.claims or number not in consumer.doubtful:
            queue.claims[number] = consumer
    elif entry is not None and _has_newer_attempt(consumer, entry):
        reassign(entry, consumer)
        consumer.hold(entry)
        queue.registry.settlement_handler.extend(consumer, number)
    elif entry is not None:
        restore_lease(entry, consumer)


def _has_newer_attempt(consumer: Consumer, entry: WindowEntry) -> bool:
    """Return whether a message is leased to another consumer only because of a doubtful claim."""
    holder = entry.consumer
    if entry.state != LEASED or holder is None or entry.number in consumer.doubtful:
        return False
    return entry.number in holder.doubtful and entry.number in (holder.claimed or ())


def restore_lease(entry: WindowEntry, consumer: Consumer) -> None:
    """Lease a claimed message that is now in memory to ``consumer``, as if this node had delivered it."""
    if entry.state in (READY, RETRYING) and entry.number in consumer.held:
        entry.consumer = consumer
        if entry.crash_mark is not None:  # Its attempt has outlived the former leader.
            entry.crash_mark = CrashMark(entry.crash_mark.crashes)
        if not entry.is_cancelled:  # The cancellation has stored the count with this delivery.
            _count_claimed_delivery(entry, consumer)
        entry.queue.registry.settlement_handler.extend(consumer, entry.number)


def _count_claimed_delivery(entry: WindowEntry, consumer: Consumer) -> None:
    """Count a claimed delivery, unless a leader has already done so when it took the message back."""
    claimed_count = (consumer.claimed_counts or {}).get(entry.number, 0)
    is_counted = 0 < claimed_count <= entry.all_deliveries
    if not is_counted:
        entry.deliveries += 1
    elif entry.refunds:  # The refunded attempt goes on after all.
        entry.refunds -= 1
        entry.deliveries += 1


def read_claimed(queue: Queue, then: Callable[[], object]) -> None:
    """Load the claimed messages that are not in memory, wherever they are in the queue.

    ``then`` is called once every claimed message that still exists has been leased. If this node is not delivering
    from the queue (``queue.window`` is None), the claims are dropped and ``then`` is called at once.
    """
    window = queue.window
    claims = queue.claims
    if window is None or not claims:
        queue.claims = None
        then()
        return

    numbers = list(claims)
    limit = queue.estimate_count(queue.rule.window_bytes, queue.rule.window)

    def loaded(items: Sequence[QueueItem] | errors.RelayError) -> None:
        if isinstance(items, errors.RelayError):
            log.warn("reading queue {queue}: {error}", queue=queue.name, error=str(items))
            queue.registry.wheel.call_later(READ_RETRY_S, partial(read_claimed, queue, then))
            return
        if queue.window is window:
            now_ms = queue.registry.now_ms()
            last = None if is_end(items, limit) else items[-1].number
            for item in items:
                if item.number in claims and not window.knows(item.number):
                    queue.registry.loader.offer(window, WindowEntry.of(queue, item), now_ms)
            for number in numbers:
                if last is None or number <= last:
                    claims.pop(number, None)
        read_claimed(queue, then)

    queue.registry.store.load(queue.realm, queue.name, min(numbers) - 1, limit, False, loaded)


def reassign(entry: WindowEntry, consumer: Consumer) -> None:
    """Reassign a claimed message to ``consumer``, so that its acknowledgement is accepted.

    The message is reassigned even if the new leader has already delivered it to another consumer.
    """
    other = entry.consumer
    if other is not None and other is not consumer and entry.number in other.held:
        other.end_lease(entry)
        _record_claim(other, entry.number)
    entry.consumer = consumer
    consumer.held.setdefault(entry.number, None)


def _record_claim(consumer: Consumer, number: int) -> None:
    if consumer.claimed is None:
        consumer.claimed = set()
    consumer.claimed.add(number)
    consumer.queue.registry.followers.notify(consumer.queue, number)
