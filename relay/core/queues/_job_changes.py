"""Cancels one job, or makes it due at once. This runs on the queue's leader.

    withhold the job ─▶ read it ─▶ store the change ─▶ update the window ─▶ continue delivering

Withholding the job decides the race with this leader's deliveries: either a consumer already has the job and nothing
changes, or no consumer gets it before the change has been stored. If processes share the queue, a former leader may
have delivered the job too, and a delivery may have been lost on its way. ``cluster.holders`` resolves both doubts. The
job is not withheld meanwhile, because a silent node would then hold up the whole queue.

To the store, a cancellation is an acknowledgement, and a new due time is a retry. Every version can apply both.

A running job is not deleted, but marked, by a retry whose error is ``CANCELLED_MARK``. It keeps its lease, and with it
its ordering key, until its delivery ends. Its worker learns of the mark when it renews the lease.

Even a request to stop a running job answers ``running`` while the job's ack or nack is being stored, its result waits
for room, or only an earlier attempt is running. A cancel key is stored only as its digest, in the metadata
``cancel-key-sha256``, which consumers can see.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred

from relay import errors
from relay.core.queues._job_listing import holder_of, load_item, refunds_of
from relay.core.queues.skipped_delays import SkippedDelays
from relay.core.queues.tracking.ends import JobEnd
from relay.core.queues.tracking.labels import handle_digest_of
from relay.core.queues.window import CANCELLED_MARK, DELAYED, LEASED, OVERHEAD_BYTES, READY, RETRYING
from relay.interfaces.records import ACKED, RETRY, QueueItem, QueueSettlement
from relay.util.coroutines import defer_outcome
from relay.wire import kinds
from relay.wire.binary import decode_frame

if TYPE_CHECKING:
    from relay.core.queues.consumers import Consumer
    from relay.core.queues.queue import Queue
    from relay.core.queues.window import QueueWindow, WindowEntry

CANCEL_KEY_LABEL: Final = "cancel-key-sha256"
"""The metadata key under which a job carries the digest of its cancel key. Consumers can see it."""
WITHHELD_MAX: Final = 1000
"""The most jobs of one queue that can be changed at the same time."""


async def cancel_job(queue: Queue, number: int, key_digest: str | None = None, running: bool = False) -> dict[str, Any]:
    """Delete a job that no consumer has.

    Args:
        key_digest: Unless it is None, the job must carry this digest of its cancel key.
        running: Also cancel a job that a consumer has.
    """
    with _withholding(queue, number):
        item = await _read_job(queue, number)
        entry = queue.find_entry(number)
        # The store hides a job that has expired since it started, so this does not depend on the item.
        if running and entry is not None and _may_be_running(entry) and _has_digest(entry.frame, key_digest):
            return await _mark_cancelled(queue, entry)
        # A wrong key gets the same answer as a missing job, so that it reveals nothing about the queue.
        if item is None or not _has_digest(item.frame, key_digest):
            return {"outcome": "gone"}
        if running and item.last_error == CANCELLED_MARK:
            return {"outcome": "stopping"}

        holder = holder_of(queue, number) or _earlier_holder_of(queue, number)
        takeover = queue.takeover
        if holder is None and (takeover is None or not takeover.covers(item)):
            return await _delete(queue, item)

    if holder is not None:
        return await _report_running(queue, holder, number)

    assert takeover is not None
    assert queue.registry.holders is not None
    await queue.registry.holders.call_roll(queue, takeover)
    queue.takeover = None
    return await cancel_job(queue, number, key_digest, running)


def _may_be_running(entry: WindowEntry) -> bool:
    return entry.state in (LEASED, READY, RETRYING) and holder_of(entry.queue, entry.number) is not None


async def _mark_cancelled(queue: Queue, entry: WindowEntry) -> dict[str, Any]:
    # This precedes the write, because a failure of the attempt meanwhile would replace the mark with its own error.
    entry.is_cancelled = True
    queue.note_cancelled(entry.number)
    if entry.state != LEASED:
        queue.registry.settlement_handler.wait_for_stop(entry)
    mark = QueueSettlement(queue.realm, queue.name, entry.number, RETRY, entry.all_deliveries, reason=CANCELLED_MARK)
    try:
        await _store(queue, mark)
    except errors.RelayError as error:
        raise errors.Unavailable(f"the cancellation may not have been stored: {error}", outcome="unknown") from error
    return {"outcome": "stopping"}


async def _delete(queue: Queue, item: QueueItem) -> dict[str, Any]:
    _, deliveries = _due_time_and_deliveries(queue, item)
    if not await _store(queue, QueueSettlement(queue.realm, queue.name, item.number, ACKED)):
        return {"outcome": "gone"}
    _remove_cancelled(queue, item)

    digest = handle_digest_of(queue.name, item.frame)
    if digest:
        # A record before the deletion could outlive a crash, and would then describe a job that runs after all.
        recorded: Deferred[None] = Deferred()
        end = JobEnd(item.number, digest, "cancelled", deliveries + refunds_of(item), is_confirmed=True)
        job_bytes = len(item.frame) + OVERHEAD_BYTES
        queue.registry.job_ends.record(queue, end, job_bytes, lambda error: recorded.callback(None))
        await recorded
    return {"outcome": "cancelled", "deliveries": deliveries}


async def run_job_now(queue: Queue, number: int) -> dict[str, Any]:
    """End the delay or the backoff of a job."""
    with _withholding(queue, number):
        item = await _read_job(queue, number)
        if item is None:
            return {"outcome": "gone"}
        holder = holder_of(queue, number)
        if holder is None:
            return await _end_delay(queue, item)
    return await _report_running(queue, holder, number)


async def _end_delay(queue: Queue, item: QueueItem) -> dict[str, Any]:
    now_ms = queue.registry.now_ms()
    due_ms, deliveries = _due_time_and_deliveries(queue, item)
    if due_ms <= now_ms:
        return {"outcome": "waiting"}
    if not await _store(queue, QueueSettlement(queue.realm, queue.name, item.number, RETRY, deliveries, now_ms)):
        return {"outcome": "gone"}
    if queue.window is not None:
        _make_due(queue, queue.window, item, now_ms)
    return {"outcome": "waiting"}


def _earlier_holder_of(queue: Queue, number: int) -> Consumer | None:
    """Return a consumer that has not settled a job, although its lease has passed to another consumer.

    It may still be working on the job, or receive it when its session resumes.
    """
    return next((consumer for consumer in queue.consumers or () if number in consumer.held), None)


async def _report_running(queue: Queue, holder: Consumer, number: int) -> dict[str, Any]:
    holders = queue.registry.holders
    # The consumer's node has forgotten a job whose result waits for room, but that result proves the delivery.
    has_result = queue.held_results is not None and number in queue.held_results
    if holders is not None and not has_result:
        await holders.confirm_holder(holder, number)
    return {"outcome": "running"}


@contextmanager
def _withholding(queue: Queue, number: int) -> Iterator[None]:
    """Keep a job from being delivered, and its queue from being unloaded, during a ``with`` block."""
    withheld = queue.withheld or set()
    if queue.is_awaiting_claims:
        raise errors.Unavailable("the queue has a new leader, which does not know yet which jobs are running")
    if number in withheld:
        raise errors.Unavailable(f"another request is changing job {number}; try again")
    if len(withheld) >= WITHHELD_MAX:
        raise errors.Full(f"{WITHHELD_MAX} jobs of this queue are already being changed; try again later")

    withheld.add(number)
    queue.withheld = withheld
    queue.settling += 1
    try:
        yield
    finally:
        withheld.remove(number)
        queue.withheld = withheld or None
        queue.settling -= 1
        queue.registry.followers.notify(queue, number)
        queue.run()


def _is_led_here(queue: Queue) -> bool:
    return queue.registry.find(queue.realm, queue.name) is queue


async def _read_job(queue: Queue, number: int) -> QueueItem | None:
    item = await load_item(queue, number)
    if not _is_led_here(queue):
        raise errors.Unavailable("another node leads the queue now")
    return item


def _has_digest(frame: bytes, key_digest: str | None) -> bool:
    return key_digest is None or key_digest == decode_frame(frame).get(kinds.METADATA, {}).get(CANCEL_KEY_LABEL)


def _due_time_and_deliveries(queue: Queue, item: QueueItem) -> tuple[int, int]:
    """Return a job's current due time and delivery count. The store may not have its latest retry yet."""
    entry = None if queue.window is None else queue.window.entries.get(item.number)
    current = item if entry is None else entry
    return current.due_ms, current.deliveries


async def _store(queue: Queue, settlement: QueueSettlement) -> bool:
    """Store a change, and return False if the job no longer exists. Raises ``RelayError``."""
    queue.registry.flush()  # A buffered retry of this job would otherwise overwrite the change.
    await defer_outcome(partial(queue.registry.store.settle, [settlement]))

    if not _is_led_here(queue):
        # The new leader has not withheld the job, and may have delivered it before it saw the change.
        raise errors.Unavailable("the queue's leader changed during the request", outcome="unknown")
    if isinstance(settlement.error, errors.NotFound):
        return False
    if settlement.error is not None:
        raise settlement.error
    queue.overdue_scan = None
    return True


def _remove_cancelled(queue: Queue, item: QueueItem) -> None:
    """Remove a job that has been deleted from the store from the queue's counts and window."""
    window = queue.window
    if window is not None and item.number in window.settling:
        return  # A consumer has claimed it late and settled it. That settlement updates the counts.

    queue.waiting = max(0, queue.waiting - 1)
    queue.bytes = max(0, queue.bytes - len(item.frame) - OVERHEAD_BYTES)
    if window is None:
        return
    if queue.is_reading:
        window.stale.add(item.number)
    if item.ordering_key and window.priority_index is not None:
        window.priority_index.splice_out(item)

    entry = window.entries.get(item.number)
    if entry is None or entry.state == DELAYED:
        window.remove_from_index(item.number, item.ordering_key)
    if entry is None:
        return
    if entry.state == DELAYED:
        # It blocks nothing yet. Settling it would let its successor overtake earlier jobs with the same ordering key.
        entry.cancel()
        window.forget(entry)
        return
    if entry.state == READY:
        window.ready[entry.priority].remove(entry)  # A paused queue would keep it there for ever.
    if entry.consumer is not None:
        entry.consumer.end_lease(entry)
    window.settle(entry)
    window.settled(entry, queue.is_reading)


def _make_due(queue: Queue, window: QueueWindow, item: QueueItem, now_ms: int) -> None:
    """Tell the window that a job's due time in the store is now ``now_ms``."""
    if queue.is_reading:
        window.is_read_outdated = True

    entry = window.entries.get(item.number)
    if entry is not None:
        entry.due_ms = now_ms
        if entry.state in (DELAYED, RETRYING):
            entry.cancel()
            window.mark_due(entry)
    elif item.number <= window.cursor:
        # The window has skipped the job, and would not read it again before its former due time.
        if window.skipped_delays is None:
            window.skipped_delays = SkippedDelays()
        window.skipped_delays.add(item.number, now_ms)
        window.skipped_delays.advance(now_ms)
    if window.priority_index is not None:
        window.priority_index.make_due(item, now_ms)
