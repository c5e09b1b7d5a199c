"""A Deferred that any asyncio task can await.

The loop's task factory teaches tasks to await Deferreds, but a library can create a task without it, as aiohttp does.
Such a task fails when its coroutine yields a Deferred. The awaiting code cannot simply yield a future whenever a task
is running, because it may belong to a Twisted coroutine that the task has started. It therefore yields an object that
both Twisted and asyncio accept.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator
from contextvars import Context
from typing import Any

from twisted.internet.defer import Deferred

from relay.hosting.asyncio_tasks import DeferredAwareCoroutine, DeferredWaiter, running_task
from relay.util.coroutines import wait_for_deferred


class _FollowingDeferred[T](Deferred[T]):
    """Takes over the result of ``source``, and passes every cancellation on to it."""

    def __init__(self, source: Deferred[T]) -> None:
        super().__init__()
        self._source: Deferred[T] | None = source
        source.addBoth(self._take_result)

    def cancel(self) -> None:
        if self._source is None:
            super().cancel()
        else:
            self._source.cancel()

    def _take_result(self, result: Any) -> None:
        self._source = None
        self.callback(result)


class PortableDeferred[T](_FollowingDeferred[T]):
    """A proxy for the Deferred ``source``, used where relay gives one to the application."""

    def __await__(self) -> Generator[Any, None, T]:
        return wait_in_any_task(self)


def wait_in_any_task[T](deferred: Deferred[T]) -> Generator[Any, None, T]:
    """Return the iterator with which an ``__await__`` method waits for ``deferred``."""
    task = running_task()
    if task is not None and not isinstance(task.get_coro(), DeferredAwareCoroutine):
        deferred = _FutureLikeDeferred(deferred)
    return wait_for_deferred(deferred)


class _FutureLikeDeferred[T](_FollowingDeferred[T]):
    """A Deferred with the methods that a task calls on the future that its coroutine has yielded."""

    _asyncio_future_blocking = True  # This is how asyncio recognizes the futures of other libraries.
    _waiter: DeferredWaiter | None = None

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()

    def add_done_callback(self, wake: Callable[[Any], object], *, context: Context | None = None) -> None:
        self._waiter = DeferredWaiter(self)
        self._waiter.add_done_callback(wake, context=context)

    def cancel(self, msg: Any = None) -> bool:  # type: ignore[override]
        waiter = self._waiter
        self._waiter = None
        if waiter is not None:
            return waiter.cancel(msg)  # That calls this method again, to cancel the Deferred.
        super().cancel()
        return False
