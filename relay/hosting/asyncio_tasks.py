"""Runs coroutines as asyncio tasks in which Deferreds can be awaited too.

Libraries such as httpx need a current task, so converting their futures to Deferreds is not enough. A task, however,
fails when its coroutine yields a Deferred. ``DeferredAwareCoroutine`` stands between the two, and gives the task a
future in place of each Deferred:

    caller's Deferred ──cancel──▶ task ──cancel──▶ DeferredWaiter ──cancel──▶ the Deferred that is awaited

``TaskGroup`` and ``gather`` create their tasks through the loop, so the loop gets a task factory that wraps every
coroutine in the same way. A coroutine that awaits no Deferred behaves as it does without the wrapper.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.python.failure import Failure


class DeferredWaiter(asyncio.Future[None]):
    """A future that is done when a Deferred has fired. The result stays in the Deferred, where ``await`` reads it."""

    def __init__(self, deferred: Deferred[Any]) -> None:
        super().__init__()
        self._deferred = deferred
        self._is_cancelling = False
        deferred.addBoth(self._wake)

    def cancel(self, msg: Any = None) -> bool:
        if not super().cancel(msg):
            return False
        # Cancel it now. If that waited for the task's next step, the Deferred could fire with a result that is lost.
        self._is_cancelling = True
        self._deferred.cancel()
        self._is_cancelling = False
        return True

    def _wake(self, result: object) -> object:
        if not self.cancelled():
            self.set_result(None)
        elif isinstance(result, Failure) and (self._is_cancelling or isinstance(result.value, CancelledError)):
            # The task gets asyncio's CancelledError in place of this one, which may be of any type.
            return None
        return result


class DeferredAwareCoroutine[T](Coroutine[Any, Any, T]):
    """Wraps the coroutine of an asyncio task, so that it can await Deferreds."""

    __slots__ = ("_coroutine", "_waiter")

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine
        self._waiter: DeferredWaiter | None = None

    def __getattr__(self, name: str) -> Any:
        # asyncio and anyio inspect a task's coroutine through attributes such as ``cr_frame``.
        return getattr(self._coroutine, name)

    def __await__(self) -> Generator[Any, None, T]:
        # Another task factory, such as Sentry's, may await this in a coroutine of its own. Each step must still pass
        # through ``send`` and ``throw``.
        return _AwaitedSteps(self)

    def send(self, value: Any) -> Any:
        """Run the coroutine until it next suspends."""
        self._waiter = None
        return self._adapt(self._coroutine.send(value))

    def throw(self, error: Any, *details: Any) -> Any:
        """Raise ``error`` in the coroutine, and run it until it next suspends."""
        waiter = self._waiter
        try:
            if waiter is not None and waiter.done() and not waiter.cancelled():
                return self._deliver_result_before(error)
            return self._raise_inside(error, *details)
        finally:
            del error, details, waiter  # The error's traceback refers to this frame.

    def close(self) -> None:
        """Close the coroutine."""
        self._coroutine.close()

    def _deliver_result_before(self, cancellation: BaseException) -> Any:
        """Resume with the result of a Deferred that fired just before the task was cancelled, and cancel afterwards.

        Twisted code relies on getting that result, which may be a lock that it must release.
        """
        task = asyncio.current_task()
        assert task is not None
        requests = task.cancelling()
        try:
            awaited = self.send(None)
        except BaseException:
            del task  # It will keep the error, whose traceback refers to this frame.
            raise
        # If the step has left an ``asyncio.timeout`` block, that has withdrawn its request.
        if task.cancelling() >= requests:
            task.uncancel()
            task.cancel(*cancellation.args)
        return awaited

    def _raise_inside(self, error: Any, *details: Any) -> Any:
        self._waiter = None
        try:
            return self._adapt(self._coroutine.throw(error, *details))
        finally:
            del error, details  # The error's traceback refers to this frame.

    def _adapt(self, awaited: object) -> Any:
        """Return what the task must wait for, now that the coroutine has yielded ``awaited``."""
        if not isinstance(awaited, Deferred):
            return awaited
        self._waiter = DeferredWaiter(awaited)
        # This marks the future as awaited, which the task checks. A bare yield resumes the task if it is done already.
        return next(self._waiter.__await__(), None)


class _AwaitedSteps[T](Generator[Any, None, T]):
    """The iterator with which ``await`` drives a ``DeferredAwareCoroutine``.

    If that were its own iterator, every task would take a detour through ``__next__`` at each step.
    """

    __slots__ = ("_coroutine",)

    def __init__(self, coroutine: DeferredAwareCoroutine[T]) -> None:
        self._coroutine = coroutine

    def send(self, value: None) -> Any:
        return self._coroutine.send(value)

    def throw(self, error: Any, *details: Any) -> Any:
        try:
            return self._coroutine.throw(error, *details)
        finally:
            del error, details  # The error's traceback refers to this frame.

    def close(self) -> None:
        self._coroutine.close()


class _TaskFactory:
    """Wraps the coroutine of each new task, and then calls the factory that the loop had before."""

    def __init__(self, previous: Callable[..., asyncio.Future[Any]] | None) -> None:
        self._previous = previous

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        if asyncio.iscoroutine(coroutine) and not isinstance(coroutine, DeferredAwareCoroutine):
            coroutine = DeferredAwareCoroutine(coroutine)
        if self._previous is None:
            return asyncio.Task(coroutine, loop=loop, **options)
        return self._previous(loop, coroutine, **options)


def event_loop_of(reactor: object) -> asyncio.AbstractEventLoop | None:
    """Return the asyncio event loop on which ``reactor`` runs, or None if it has none."""
    loop: asyncio.AbstractEventLoop | None = getattr(reactor, "_asyncioEventloop", None)
    return loop


def describe_unfinished_tasks(reactor: object) -> str:
    """Name the functions that the tasks on the reactor's loop are running, or return "". Skip cancelled tasks."""
    loop = event_loop_of(reactor)
    tasks = () if loop is None else asyncio.all_tasks(loop)
    counts = Counter(getattr(task.get_coro(), "__qualname__", "unknown") for task in tasks if not task.cancelling())
    return ", ".join(f"{count} of {function}()" for function, count in counts.most_common())


def allow_deferreds_in_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Let the tasks that ``loop`` creates from now on await Deferreds."""
    factory = loop.get_task_factory()
    if not isinstance(factory, _TaskFactory):
        loop.set_task_factory(_TaskFactory(factory))


def can_start_eagerly(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether ``create_task`` runs the first step at once. The application's task factory may not allow that."""
    factory = loop.get_task_factory()
    return type(factory) is _TaskFactory and factory._previous is None


def create_task[T](
    loop: asyncio.AbstractEventLoop, coroutine: DeferredAwareCoroutine[T], name: str, context: Context
) -> asyncio.Task[T]:
    """Create a task that runs in ``context``, or in a copy of it. See also ``can_start_eagerly``."""
    if can_start_eagerly(loop):
        # This is all that the factory would do, since the coroutine is wrapped already.
        return asyncio.Task(coroutine, loop=loop, name=name, context=context, eager_start=True)
    # Passing the context as an argument would break a task factory that lacks that parameter.
    return context.run(loop.create_task, coroutine, name=name)


def running_task() -> asyncio.Task[Any] | None:
    """Return the task that is running, or None. Unlike ``asyncio.current_task``, this works without a running loop."""
    try:
        return asyncio.current_task()
    except RuntimeError:  # No event loop is running.
        return None
