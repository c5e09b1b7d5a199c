"""Stores a job's result and then deletes the job, or handles a result for which the store has no room.

    store_result ─┬─ stored ───────────────────────────────────────────────────▶ the job is deleted
                  ├─ no room ─┬─ it could ever fit ─▶ ``HeldResults`` ─ stored ─▶ the job is deleted
                  │           └─ otherwise ────────────────────────────────────▶ a dead letter
                  └─ another error ────────────────────────────────────────────▶ the job runs again

Held results exist only in the leader's memory, so their consumers are not told that they are stored. After a restart or
a leader change, their jobs run again.

A result may use the space that its job frees, so consumers can empty a full store. In a cluster, results that are
stored at the same moment, or just after a restart, can exceed the queue's quota. A job also runs again, without a
failure, if the held results already take ``held_bytes_max`` or ``queue_limits.memory_bytes_max`` is reached.

The record of a job without a result is stored even in a full store. If the queue's own quota refuses it, the job is
deleted all the same, or a sender could stop any queue by tracking jobs. Its handle then shows ``gone``. So does that of
a job which expires while it runs, if another process then takes over the queue. A ``stopping`` job whose result is lost
shows ``cancelled``, because it must not run again.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred

from relay import errors
from relay.core.queues.window import OVERHEAD_BYTES, SETTLING
from relay.interfaces.records import ACKED, DEAD, QueueSettlement

if TYPE_CHECKING:
    from relay.core.queues.queue import Queue
    from relay.core.queues.settlement import Done
    from relay.core.queues.tracking.ends import JobEnd
    from relay.core.queues.window import WindowEntry

RETRY_S: Final = 1.0
"""The interval between attempts to store a held result. No store announces that it has room again."""


def store_result(entry: WindowEntry, end: JobEnd, done: Done | None) -> None:
    """Store the result of a job, and then settle the job."""
    queue = entry.queue
    assert queue.window is not None
    # The job keeps its ordering key meanwhile. Its successor could otherwise be deleted first, and a crash would then
    # run the two in the wrong order.
    queue.window.settle(entry, keeps_key=True)
    queue.settling += 1
    queue.registry.settling += 1
    queue.registry.job_ends.record(queue, end, entry.size, partial(_result_written, entry, end, done))


def _result_written(entry: WindowEntry, end: JobEnd, done: Done | None, error: errors.RelayError | None) -> None:
    queue = entry.queue
    queue.registry.settling -= 1
    if isinstance(error, errors.Full) and not end.result:
        error = None
    if not (isinstance(error, errors.Full) and _should_wait_for_room(entry, end)):
        _settle_job(entry, done, error)
        return

    if queue.held_results is None:
        queue.held_results = HeldResults(queue)
    if not queue.held_results.try_add(entry, end):
        entry.deliveries -= 1
        _run_again(entry, done, errors.Full(f"the job will run again when its result has room: {error}"))
    elif done is not None:
        done(
            errors.Full(f"the queue is paused, and will store the result when it has room: {error}", outcome="unknown")
        )


def _should_wait_for_room(entry: WindowEntry, end: JobEnd) -> bool:
    queue = entry.queue
    could_ever_fit = len(end.encode()) + OVERHEAD_BYTES <= queue.rule.bytes_max
    return could_ever_fit and _is_current(entry)


def _is_current(entry: WindowEntry) -> bool:
    """Return whether a job has neither been purged nor passed to another leader."""
    return entry.state == SETTLING and entry.queue.window is not None


def _settle_job(entry: WindowEntry, done: Done | None, error: errors.RelayError | None) -> None:
    """Settle a job according to the ``error`` with which the write of its result has ended."""
    queue = entry.queue
    if queue.window is None:
        # A consumer's node that still awaits the reply repeats the acknowledgement for the new leader.
        _run_again(entry, done, errors.Unavailable("the queue's leader changed during the request", outcome="unknown"))
        return

    settlement = QueueSettlement(queue.realm, queue.name, entry.number, ACKED, entry.all_deliveries)
    settlement.context = (entry, done)
    if isinstance(error, errors.Full):
        # A retry would repeat the work, and most likely fail in the same way.
        settlement.action = DEAD
        settlement.reason = f"its result cannot be stored: {error}"
    elif error is not None:
        _run_again(entry, done, error)
        return

    queue.registry.settle(settlement)
    if entry.key and _is_current(entry):
        queue.window.release_key(entry)
        queue.run()


def _run_again(entry: WindowEntry, done: Done | None, error: errors.RelayError) -> None:
    """Leave a job in the store, because its result is lost."""
    queue = entry.queue
    settlement = QueueSettlement(queue.realm, queue.name, entry.number, ACKED, entry.deliveries)
    # Without a callback, the registry would retry the settlement, and so delete the job.
    settlement.context = (entry, done or (lambda error: None))
    settlement.error = error
    queue.registry.fail_settlement(settlement)


class HeldResults:
    """The results of one queue that wait for room in the store. The queue delivers nothing until all are stored.

    Their jobs count in ``Queue.settling``, which keeps the queue in memory. They do not count in the registry's
    ``settling``, which would hold up other queues.
    """

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        self._results: deque[tuple[WindowEntry, JobEnd]] = deque()
        self._bytes = 0
        self._retry_later()

    def __len__(self) -> int:
        return len(self._results)

    def __contains__(self, number: int) -> bool:
        return any(entry.number == number for entry, _ in self._results)

    def try_add(self, entry: WindowEntry, end: JobEnd) -> bool:
        """Hold a result, or return False if that would take too much memory. One result is always held."""
        queue = self._queue
        is_too_large = self._bytes + len(end.result) > queue.rule.held_bytes_max
        if self._results and (is_too_large or queue.registry.is_memory_full(queue)):
            return False
        self._results.append((entry, end))
        self._count_bytes(len(end.result))
        return True

    def _count_bytes(self, size: int) -> None:
        self._bytes += size
        self._queue.registry.memory.bytes += size

    def _retry_later(self) -> None:
        self._queue.registry.wheel.call_later(RETRY_S, lambda: Deferred.fromCoroutine(self._store_all()))

    async def _store_all(self) -> None:
        """Store the results in order until one is refused, and resume the queue after the last."""
        queue = self._queue
        while self._results:
            entry, end = self._results[0]
            error = None
            if _is_current(entry):
                written: Deferred[errors.RelayError | None] = Deferred()
                queue.registry.job_ends.record(queue, end, entry.size, written.callback)
                error = await written
            if error is not None and _should_wait_for_room(entry, end):
                self._retry_later()
                return

            self._results.popleft()
            self._count_bytes(-len(end.result))
            _settle_job(entry, None, error)

        queue.held_results = None
        queue.run()
