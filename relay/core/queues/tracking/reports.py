"""Takes the progress and the results that workers report for tracked jobs, and records how those jobs end."""

from __future__ import annotations

from typing import TYPE_CHECKING

from relay import errors
from relay.core.queues.tracking.ends import JobEnd
from relay.core.queues.tracking.labels import handle_digest_of
from relay.core.queues.tracking.results import store_result
from relay.core.queues.window import CANCELLED_MARK
from relay.interfaces.records import ACKED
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
    end = JobEnd(entry.number, digest, state, entry.all_deliveries, result)
    if not digest:
        registry.settlement_handler.settle(entry, ACKED, done)
    elif state == "cancelled" and not result:
        # The deletion does not wait for the record, because the job must not run again.
        registry.job_ends.record(queue, end, entry.size)
        # Only a shared queue can have a former leader. Stores ignore the reason of an acknowledgement.
        needs_confirmation = registry.freshness is not None
        registry.settlement_handler.settle(entry, ACKED, done, CANCELLED_MARK if needs_confirmation else "")
    elif len(result) > RESULT_BYTES_MAX:
        reason = f"its result has {len(result)} bytes; at most {RESULT_BYTES_MAX} are allowed"
        registry.settlement_handler.dead_letter(entry, reason, done)
    else:
        store_result(entry, end, done)


def confirm_cancellation(entry: WindowEntry) -> None:
    """Record the cancellation of a running job again, now that this node has deleted the job and still leads its queue.

    The first record precedes the deletion, so that a crash cannot leave the job without an end. It cannot be
    irrevocable, because a consumer may still complete a job whose deletion is lost.
    """
    queue = entry.queue
    digest = handle_digest_of(queue.name, entry.frame)
    end = JobEnd(entry.number, digest, "cancelled", entry.all_deliveries, is_confirmed=True)
    queue.registry.job_ends.record(queue, end, entry.size)
