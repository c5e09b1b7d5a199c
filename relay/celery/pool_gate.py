"""Makes a worker's pool claim each prefetched job, and skip the tasks whose jobs have been given back.

Celery has no way to take back a task that it has received. Reporting a lost connection would make it forget those that
wait for a process, but not those that wait for a thread, and also some that have just begun.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from celery.concurrency.base import BasePool
from celery.worker import state
from celery.worker.request import Request
from kombu.asynchronous.semaphore import LaxBoundedSemaphore

from relay.celery.channel import Channel
from relay.celery.prefetch import PrefetchedJob
from relay.celery.session import log

_IN_PROCESS_POOLS: Final = ("celery.concurrency.solo", "celery.concurrency.thread", "celery.concurrency.gevent")


class PoolGate:
    """Stands in for a pool's ``on_apply``, through which Celery submits each task.

    Args:
        slots: The semaphore with which tasks wait for a free process, if the pool has one.
    """

    def __init__(self, pool: BasePool, slots: LaxBoundedSemaphore | None) -> None:
        self._submit = pool.on_apply
        self._is_in_process = type(pool).__module__ in _IN_PROCESS_POOLS
        self._slots = slots
        self._slots_to_free = 0

    def __call__(self, target: Callable[..., Any], *args: Any, **options: Any) -> Any:
        request = getattr(options.get("accept_callback"), "__self__", None)
        job = _prefetched_job(request)
        if job is None:
            return self._submit(target, *args, **options)

        if self._is_in_process:
            # These pools have queues of their own, so a task can wait long after it is submitted.
            run = _InProcessRun(job, request, target, options["callback"])
            return self._submit(run.execute, *args, **options | {"accept_callback": run.accept, "callback": run.finish})

        if job.claim():
            return self._submit(target, *args, **options)
        _forget(request)
        self._free_slot()
        return None

    def _free_slot(self) -> None:
        """Let the next task have its turn. That may be skipped too, so a loop takes the place of deep recursion."""
        if self._slots is None:
            return
        self._slots_to_free += 1
        if self._slots_to_free > 1:
            return
        try:
            while self._slots_to_free:
                self._slots.release()
                self._slots_to_free -= 1
        finally:
            self._slots_to_free = 0


class _InProcessRun:
    """The three steps of a task in a thread or greenlet. They do nothing if the first cannot claim the job."""

    def __init__(
        self, job: PrefetchedJob, request: Request, target: Callable[..., Any], on_result: Callable[[Any], object]
    ) -> None:
        self._job = job
        self._request = request
        self._target = target
        self._on_result = on_result
        self._is_claimed = False

    def accept(self, pid: int, accepted_at: float) -> None:
        self._is_claimed = self._job.claim()
        if self._is_claimed:
            self._job.mark_started()
            self._request.on_accepted(pid, accepted_at)

    def execute(self, *args: Any, **kwargs: Any) -> Any:
        return self._target(*args, **kwargs) if self._is_claimed else None

    def finish(self, result: Any) -> None:
        if self._is_claimed:
            self._on_result(result)
        else:
            _forget(self._request)


def _prefetched_job(request: object) -> PrefetchedJob | None:
    if not isinstance(request, Request):
        return None
    channel: Channel = request.message.channel
    return channel.prefetched_job(request.message.delivery_tag)


def _forget(request: Request) -> None:
    log.info("Task %s[%s] has returned to its queue, because the node was stopped", request.name, request.id)
    request.message.requeue()  # The job is settled already, so this only makes the channel forget it.
    state.task_ready(request)
