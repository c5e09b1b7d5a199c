"""Runs the application's blocking functions in threads, and counts those threads as a part of their invocation.

The application has two pools: the reactor's, behind ``deferToThread``, and the event loop's default executor, behind
``asyncio.to_thread``. Their threads are reused, so without a context for each piece of work, a variable that is set in
one call's thread would be read in another's. Work that no invocation has submitted passes through unchanged.
"""

from __future__ import annotations

import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context, copy_context
from functools import partial
from typing import Any, Final, cast

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorThreads
from twisted.internet.threads import deferToThreadPool
from twisted.python.failure import Failure
from twisted.python.threadpool import ThreadPool

from relay.hosting.asyncio_tasks import event_loop_of, running_task
from relay.hosting.invocation import Invocation, current_entry, current_invocation
from relay.hosting.portable_deferred import PortableDeferred
from relay.interfaces.problems import Problem
from relay.util.decimal_context import call_with_own_decimal_context
from relay.util.reactor_interface import IReactor

QUEUED_S_MAX: Final = 2.0
"""A pool is a problem once work has waited this long for one of its threads. Shorter waits are normal in a burst."""
REACTOR_POOL: Final = "the reactor's thread pool"
DEFAULT_EXECUTOR: Final = "asyncio's default executor"
REMEDIES: Final = {
    REACTOR_POOL: "call reactor.suggestThreadPoolSize() with a larger size",
    DEFAULT_EXECUTOR: "give that work an executor of its own",
}


def run_in_thread[**P, T](function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Deferred[T]:
    """Call a blocking function in the reactor's thread pool, with a copy of the current context variables.

    Await the result on Twisted or in any asyncio task. If that wait is cancelled, a function that has not begun is
    skipped, and one that has begun runs to its end. On an event loop that is not the reactor's, as in a unit test, the
    function runs in that loop's default executor.
    """
    context = copy_context()

    # The pool would keep a failure in a frame to which its traceback leads, so it is handed over through this list.
    failures: list[Failure] = []

    def run_unless_cancelled() -> T | None:
        if is_unwanted.is_set():
            return None
        try:
            return context.run(call_with_own_decimal_context, function, *args, **kwargs)
        except BaseException:  # noqa: BLE001 - it goes to the caller
            failures.append(Failure())
            return None

    def mark_unwanted(outcome: Any) -> Any:
        is_unwanted.set()
        return outcome

    is_unwanted = threading.Event()
    # This one fails at once when it is cancelled, and then ignores the outcome.
    result: Deferred[T] = Deferred()
    running: Deferred[Any] = _submit(run_unless_cancelled)
    running.addCallback(lambda value: failures.pop() if failures else value)
    running.chainDeferred(result)
    return PortableDeferred(result.addBoth(mark_unwanted))


def _submit[T](function: Callable[[], T]) -> Deferred[T]:
    """Run ``function`` in a pool whose result reaches the caller's event loop."""
    entry = current_entry()
    present_reactor = sys.modules.get("twisted.internet.reactor") if entry is None else entry.host.clock
    task = running_task()
    if task is not None and task.get_loop() is not event_loop_of(present_reactor):
        future = task.get_loop().run_in_executor(None, function)
        return Deferred.fromFuture(future)

    reactor = cast(IReactor, present_reactor or _global_reactor())
    return deferToThreadPool(reactor, reactor.getThreadPool(), function)


def _global_reactor() -> object:
    from twisted.internet import reactor

    return reactor


class ThreadWork:
    """A function that an invocation has given to a pool.

    Attributes:
        thread_id: The thread that runs it, or None while it waits for one.
    """

    def __init__(self, invocation: Invocation, pool_name: str, function: Callable[[], Any]) -> None:
        self.pool_name = pool_name
        self.submitted_at = invocation.entry.host.clock.seconds()
        self.thread_id: int | None = None
        self._invocation = invocation
        self._function = function
        self._context = copy_context()
        invocation.add_thread(self)

    def run(self) -> Any:
        """Call the function. This runs in the pool's thread."""
        self.thread_id = threading.get_ident()
        try:
            return self._context.run(call_with_own_decimal_context, self._function)
        finally:
            self.end()

    def end(self) -> None:
        """Remove this from its invocation. Call it once, from any thread."""
        reactor = cast(IReactor, self._invocation.entry.host.clock)
        try:
            reactor.callFromThread(self._invocation.remove_thread, self)
        except RuntimeError:
            loop = event_loop_of(reactor)
            if loop is None or not loop.is_closed():  # A thread can outlive the loop, which then needs no result.
                raise


class ApplicationExecutor(ThreadPoolExecutor):
    """The default executor of an event loop that relay owns."""

    def __init__(self) -> None:
        super().__init__(thread_name_prefix="asyncio")

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule ``function``, as a part of the current invocation if there is one."""
        invocation = _submitting_invocation()
        if invocation is None:
            return super().submit(function, *args, **kwargs)

        call = partial(function, *args, **kwargs)  # If ``function`` is a partial too, the two are merged.
        if isinstance(getattr(call.func, "__self__", None), Context) and call.func.__name__ == "run":
            # ``asyncio.to_thread`` enters a context of its own, in which that of ``ThreadWork`` has no effect.
            call = partial(call.func, call_with_own_decimal_context, *call.args, **call.keywords)
        work = ThreadWork(invocation, DEFAULT_EXECUTOR, call)
        try:
            future = super().submit(work.run)
        except RuntimeError:  # The executor has been shut down.
            work.end()
            raise
        future.add_done_callback(lambda done: work.end() if done.cancelled() else None)
        return future


def track_default_executor(reactor: object) -> None:
    """Give the reactor's event loop an ``ApplicationExecutor``. Call this before the application is imported."""
    loop = event_loop_of(reactor)
    if loop is not None:
        loop.set_default_executor(ApplicationExecutor())


def track_reactor_pool(reactor: object) -> None:
    """Make the reactor's pool run an invocation's work as ``ThreadWork``.

    The pool belongs to the application, which may have sized it, so it is wrapped instead of replaced.
    """
    if not IReactorThreads.providedBy(reactor):
        return
    pool = reactor.getThreadPool()
    if isinstance(pool, ThreadPool) and not isinstance(pool.callInThreadWithCallback, _TrackedSubmission):
        pool.callInThreadWithCallback = _TrackedSubmission(pool)  # type: ignore[method-assign]


class _TrackedSubmission:
    """Replaces ``ThreadPool.callInThreadWithCallback``, through which all work enters a pool."""

    def __init__(self, pool: ThreadPool) -> None:
        self._pool = pool
        self._submit = pool.callInThreadWithCallback

    def __call__(self, onResult: Any, func: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        invocation = None if self._pool.joined else _submitting_invocation()
        if invocation is None:
            self._submit(onResult, func, *args, **kwargs)
        else:
            work = ThreadWork(invocation, REACTOR_POOL, partial(func, *args, **kwargs))
            self._submit(onResult, work.run)


def _submitting_invocation() -> Invocation | None:
    invocation = current_invocation()
    # A thread has its invocation's context, but must not change the invocation.
    if invocation is None or invocation.entry.host.thread_id != threading.get_ident():
        return None
    return invocation


def thread_problems(running: Iterable[Invocation], now: float) -> Iterator[Problem]:
    """Yield a problem for each pool in which work has been waiting for longer than ``QUEUED_S_MAX``."""
    queued: Counter[str] = Counter()
    users: dict[str, Counter[str]] = {name: Counter() for name in REMEDIES}
    for invocation in running:
        for work in invocation.threads:
            if work.thread_id is not None:
                users[work.pool_name][invocation.entry.label] += 1
            elif now - work.submitted_at >= QUEUED_S_MAX:
                queued[work.pool_name] += 1

    for name in sorted(queued):
        label = next((label for label, _ in users[name].most_common(1)), "code outside relay's handlers and hooks")
        yield Problem(
            "application",
            f"the application's calls are waiting for {name}, which is busy mostly with {label}; "
            f"make that work shorter, or {REMEDIES[name]}",
        )
