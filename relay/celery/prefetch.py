"""Gives back the jobs that a worker has prefetched but not started, when its node stops.

Without ``acks_late``, Celery runs a task at most once: it acknowledges the task as it starts it. A worker that started
one during a restart of the node could not acknowledge it, and the node would then give it to another worker too.

A stopping node tells its workers so, and then waits for their jobs. Each job is either claimed by the pool or given
back, whichever comes first, so the acks of the claimed ones still arrive.

A worker that loses its connection without notice keeps its jobs, and runs them. Its session may well be resumed, and a
task that waited for that could expire.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future


class PrefetchedJob:
    """A job that the pool must claim before starting it. Any thread may use it."""

    def __init__(self, acknowledge: Callable[[], None], release: Callable[[], None]) -> None:
        self._acknowledge = acknowledge
        self._release = release
        self._start: Future[None] = Future()  # Its lock decides between a claim and a release.

    def claim(self) -> bool:
        """Keep the job for this worker. Return False if it has been given back."""
        return self._start.set_running_or_notify_cancel()

    def mark_started(self) -> None:
        """Note that the task of a claimed job is running."""
        self._start.set_result(None)

    def give_back(self) -> None:
        """Return the job to its queue, unless it is claimed."""
        if self._start.cancel():
            self._release()
        elif self._start.done():
            self._acknowledge()  # The solo pool blocks Celery's own ack until the task has ended.


class PrefetchedJobs:
    """The unsettled prefetched jobs of one session, in the order of their arrival. Only the client's thread uses it."""

    def __init__(self) -> None:
        self._jobs: dict[PrefetchedJob, None] = {}

    def add(self, job: PrefetchedJob) -> None:
        self._jobs[job] = None

    def remove(self, job: PrefetchedJob) -> None:
        del self._jobs[job]

    def give_back(self) -> None:
        """Return the jobs that are not claimed. Each goes to the front of its queue, so the last goes first."""
        for job in reversed(self._jobs):
            job.give_back()
