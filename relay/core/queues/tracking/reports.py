"""Takes the progress and the results that workers report for tracked jobs, and records how those jobs end."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from relay import errors
from relay.core.queues.tracking.ends import JobEnd
from relay.core.queues.tracking.labels import handle_digest_of
from relay.core.queues.window import SETTLING
from relay.interfaces.records import ACKED, DEAD, QueueSettlement
from relay.wire.job_tracking import PROGRESS_BYTES_MAX, RESULT_BYTES_MAX, check_progress_depth

if TYPE_CHECKING:
    from relay.core.queues.settlement import Done
    from relay.core.queues.window import WindowEntry


def report_progress(entry: WindowEntry, progress: bytes) -> None:
    """Keep the progress of a leased job until its attempt ends. Raises ``LimitExceeded``."""
    queue = entry.queue
    if progress == entry.progress or not handle_digest_of(queue.name, entry.frame):
        return
    if len(progress) > PROGRESS_BYTES_MAX:
        raise errors.LimitExceeded(f"the progress has {len(progress)} bytes; at most {PROGRESS_BYTES_MAX} are allowed")
    check_progress_depth(progress)
    if len(progress) > len(entry.progress) and queue.registry.is_memory_full(queue):
        return  # The worker sends it again with its next renewal.

    assert queue.window is not None
    queue.window.set_progress(entry, progress)
    queue.registry.followers.notify(queue, entry.number)


def finish_job(entry: WindowEntry, state: str, done: Done | None, result: bytes = b"") -> None:
    """Delete a job that is ``done`` or ``cancelled``, and record that if it is tracked."""
    queue = entry.queue
    registry = queue.registry
    digest = handle_digest_of(queue.name, entry.frame)
    end = JobEnd(entry.number, digest, state, entry.deliveries, result)
    if not digest:
        registry.settlement_handler.settle(entry, ACKED, done)
    elif not result:
        # The deletion does not depend on the record, or a sender could make any handler's job fail by tracking it.
        registry.job_ends.record(queue, end)
        registry.settlement_handler.settle(entry, ACKED, done)
    elif len(result) > RESULT_BYTES_MAX:
        reason = f"its result has {len(result)} bytes; at most {RESULT_BYTES_MAX} are allowed"
        registry.settlement_handler.dead_letter(entry, reason, done)
    else:
        assert queue.window is not None
        # The job keeps its ordering key meanwhile. Its successor could otherwise be deleted first, and a crash would
        # then run the two in the wrong order.
        queue.window.settle(entry, keeps_key=True)
        queue.settling += 1
        registry.settling += 1
        registry.job_ends.record(queue, end, partial(_result_stored, entry, done))


def _result_stored(entry: WindowEntry, done: Done | None, error: errors.RelayError | None) -> None:
    queue = entry.queue
    registry = queue.registry
    settlement = QueueSettlement(queue.realm, queue.name, entry.number, ACKED, entry.deliveries)
    settlement.context = (entry, done)
    if queue.window is None:
        # The consumer's node repeats the acknowledgement, with its result, for the new leader.
        error = errors.Unavailable("the queue's leader changed during the request", outcome="unknown")
    elif isinstance(error, errors.Full):
        # A retry would repeat the work, and most likely fail in the same way.
        settlement.action = DEAD
        settlement.reason = f"its result cannot be stored beside those of the last result_ttl_s: {error}"
        error = None

    if error is not None:
        assert done is not None  # The registry would otherwise retry the settlement, without its result.
        settlement.error = error
        registry.fail_settlement(settlement)
        return

    registry.settling -= 1
    registry.settle(settlement)
    if entry.key and entry.state == SETTLING:  # A purge would have replaced the window.
        assert queue.window is not None
        queue.window.release_key(entry)
        queue.run()
