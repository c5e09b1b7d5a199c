"""One call of the application's code that is waiting, or has threads."""

from __future__ import annotations

import asyncio
import inspect
import math
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context, copy_context
from functools import partial
from types import coroutine as generator_coroutine
from typing import TYPE_CHECKING, Any, Final, final

from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.python.failure import Failure

from relay.hosting.asyncio_tasks import DeferredAwareCoroutine, running_task
from relay.hosting.contexts import CURRENT_WORK
from relay.util.coroutines import CANCELLATIONS, drop_driving_frames

if TYPE_CHECKING:
    from relay.hosting.entry import Entry
    from relay.hosting.threads import ThreadWork

Steps = Coroutine[Any, Any, Any]

_TASK_ENDINGS: Final = (StopIteration, asyncio.CancelledError, GeneratorExit)


@final
class Invocation(Deferred[Any]):
    """A Deferred for the outcome of one call. An unexpected exception has been reported by the time that it fires.

    Cancelling it cancels the code, and it fires only once the code has ended. Its threads may run on even then, since a
    thread cannot be cancelled. The host lists it as running until they have ended too.

    Attributes:
        context: The call's context, from when it first waits. Afterwards, it has the variables as the code left them.
        code: The coroutine that is waiting.
        generator: The asynchronous generator that it iterates over, if any. A coroutine does not reveal that.
        secrets: The credentials that the call was given, which are masked in its error.
        started_at: When the call first waited or started a thread, by the host's clock.
        cancelled_at: When it was first cancelled, or infinity.
        threads: The work that it has given to threads, and that has not ended.
    """

    context: Context

    def __init__(self, entry: Entry) -> None:
        super().__init__()
        self.entry = entry
        self.code: object = None
        self.generator: object = None
        self.secrets: tuple[str, ...] = ()
        self.started_at = 0.0
        self.threads: list[ThreadWork] = []
        self.was_cancelled = False
        self.cancelled_at = math.inf
        self._cancel_code: Callable[[], object] | None = None  # None unless the code is waiting.
        self._interruption: BaseException | None = None
        self._end_waiters: list[Deferred[None]] = []

    @property
    def is_waiting(self) -> bool:
        """Whether the code has begun to wait and has not ended. Its threads do not count."""
        return self._cancel_code is not None

    def cancel(self) -> None:
        """Raise ``CancelledError`` where the code is waiting."""
        if self._cancel_code is not None:
            self.was_cancelled = True
            self.cancelled_at = min(self.cancelled_at, self.entry.host.clock.seconds())
            self._cancel_code()
        elif self.called:
            super().cancel()  # A callback may be waiting for another Deferred.

    def interrupt(self, error: BaseException) -> None:
        """Cancel the code, but raise ``error`` in it instead of ``CancelledError``."""
        self._interruption = error
        self.cancel()

    def abandon(self, error: BaseException) -> None:
        """Fail with ``error`` at once, and then cancel the code, which thus cannot succeed by ignoring that."""
        if not self.called:
            self.errback(error)
            self.cancel()

    def when_ended(self) -> Deferred[None]:
        """Return a Deferred that fires when the code and its threads have ended. Cancelling it does not affect them."""
        if self._has_ended():
            return succeed(None)
        waiter: Deferred[None] = Deferred(self._end_waiters.remove)
        self._end_waiters.append(waiter)
        return waiter

    # --- for Entry ----------------------------------------------------------------------------------------------------

    def continue_on_twisted(self, coroutine: Steps, awaited: object, context: Context) -> None:
        """Run the rest of a coroutine that has yielded ``awaited``."""
        self._begin_waiting(coroutine, context)
        # Twisted runs the steps in a copy of the context, in which the first step's tokens would be invalid.
        running = Deferred.fromCoroutine(self._run_steps(coroutine, awaited, context.run))
        self._cancel_code = running.cancel
        running.addBoth(self._finish)

    def continue_in_task(self, task: asyncio.Task[Any], steps: TaskCoroutine, context: Context) -> None:
        """Follow a task that did not finish when it was created."""
        steps.invocation = self
        self._begin_waiting(steps.code, context)
        self._cancel_code = partial(_cancel_once_started, task, steps.code)  # The loop refers to a task only weakly.
        task.add_done_callback(self._task_done)

    async def continue_inline(self, coroutine: Steps, awaited: object, context: Context) -> None:
        """Run the rest of a coroutine as a part of the one that awaits this, and discard its outcome."""
        self.addErrback(discard_reported)
        task = None if self.entry.loop is None else running_task()
        if task is None:
            self.continue_on_twisted(coroutine, awaited, context)
            await self
            return

        self._begin_waiting(coroutine, context)
        self._cancel_code = task.cancel
        try:
            await self._run_steps(coroutine, awaited, context.run)
        except BaseException as error:
            is_task_ending = isinstance(error, GeneratorExit) or task.cancelling() > 0
            self.was_cancelled = is_task_ending
            self._finish(Failure())
            if is_task_ending:
                raise
        else:
            self._finish(None)

    # --- for the thread pools -----------------------------------------------------------------------------------------

    def add_thread(self, work: ThreadWork) -> None:
        """Count ``work`` as a part of this invocation."""
        self._register()
        self.threads.append(work)

    def remove_thread(self, work: ThreadWork) -> None:
        """Note that ``work`` has ended."""
        self.threads.remove(work)
        self._unregister_if_ended()

    # --- running the code ---------------------------------------------------------------------------------------------

    def _begin_waiting(self, coroutine: Steps, context: Context) -> None:
        self.context = context
        self.code = coroutine
        self._register()

    @generator_coroutine
    def _run_steps(self, coroutine: Steps, awaited: Any, run: Callable[..., Any]) -> Generator[Any, Any, Any]:
        """Pass on what the coroutine awaits, and resume it through ``run`` with each outcome."""
        while True:
            try:
                try:
                    value = yield awaited
                except GeneratorExit:
                    run(coroutine.close)
                    raise
                except BaseException as error:  # noqa: BLE001 - every exception is thrown into the coroutine
                    awaited = self._step(run, coroutine.throw, self._take_interruption() or error)
                else:
                    awaited = self._step(run, coroutine.send, value)
            except StopIteration as stop:
                return stop.value

    def _step(self, run: Callable[..., Any], resume: Callable[[Any], Any], value: object) -> Any:
        timer = self.entry.timer
        if timer is None:
            return run(resume, value)
        resumed_at = timer.fast_clock()
        try:
            return run(resume, value)
        finally:
            timer.record_duration(self.entry.label, timer.fast_clock() - resumed_at)

    def _take_interruption(self) -> BaseException | None:
        interruption = self._interruption
        self._interruption = None
        return interruption

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        self._finish(outcome_of(task))

    def _finish(self, outcome: object) -> None:
        self._cancel_code = self.code = self.generator = self._interruption = None
        # The original refers to this object, and a node rarely collects cycles.
        self.context = self.context.copy()
        self.context.run(CURRENT_WORK.set, self.entry)

        if isinstance(outcome, Failure):
            drop_driving_frames(outcome)
            if not self._is_caused_by_cancellation(outcome):
                self.entry.report_if_unexpected(outcome, self.context, self.secrets)
        if not self.called:  # Otherwise it has been abandoned.
            self.callback(outcome)
        self._unregister_if_ended()

    def _is_caused_by_cancellation(self, failure: Failure) -> bool:
        # Whatever is not an ``Exception`` may be an interruption.
        is_cancellation = isinstance(failure.value, CANCELLATIONS) or not isinstance(failure.value, Exception)
        return self.was_cancelled and is_cancellation

    def _register(self) -> None:
        host = self.entry.host
        # relay's own hooks and procedures have no owner, and are no part of the application's work.
        if self.entry.owner and self not in host.running:
            self.started_at = host.clock.seconds()
            host.running[self] = None

    def _has_ended(self) -> bool:
        return self._cancel_code is None and not self.threads

    def _unregister_if_ended(self) -> None:
        if self._has_ended():
            self.entry.host.running.pop(self, None)
            while self._end_waiters:
                self._end_waiters.pop(0).callback(None)


class TaskCoroutine(DeferredAwareCoroutine[Any]):
    """The coroutine of an invocation's task. It times each step, and returns the code's result or ``Failure``.

    Attributes:
        invocation: None while the task is being created. Its creator times the step that it takes meanwhile.
    """

    __slots__ = ("invocation",)

    def __init__(self, coroutine: Steps) -> None:
        self._coroutine = coroutine
        self._waiter = None
        self.invocation: Invocation | None = None

    @property
    def code(self) -> Steps:
        """The application's coroutine."""
        return self._coroutine

    def send(self, value: Any, error: BaseException | None = None) -> Any:
        """Run the code until it next suspends. If there is an ``error``, raise that in it."""
        invocation = self.invocation
        timer = None if invocation is None else invocation.entry.timer
        resumed_at = 0.0 if timer is None else timer.fast_clock()
        self._waiter = None
        try:
            awaited = self._coroutine.send(value) if error is None else self._coroutine.throw(error)
        except BaseException as ending:
            if invocation is not None:
                invocation.context = copy_context()
            error = None  # Its traceback refers to this frame.
            if isinstance(ending, _TASK_ENDINGS):
                raise
            # Some exceptions would stop the event loop if they left the task. This one is reported when it is done.
            raise StopIteration(Failure()) from None
        finally:
            if invocation is not None and timer is not None:
                timer.record_duration(invocation.entry.label, timer.fast_clock() - resumed_at)
        return self._adapt(awaited)

    def _raise_inside(self, error: Any, *details: Any) -> Any:
        assert self.invocation is not None
        try:
            return self.send(None, self.invocation._take_interruption() or error)
        finally:
            del error  # Its traceback refers to this frame.


def outcome_of(task: asyncio.Task[Any]) -> Any:
    """Return the result or the ``Failure`` of a finished task that has run a ``TaskCoroutine``."""
    if task.cancelled():
        return Failure(CancelledError())
    error = task.exception()
    return task.result() if error is None else Failure(error)


def current_invocation() -> Invocation | None:
    """Return the invocation whose code is running, or None outside the application's code."""
    work = CURRENT_WORK.get()
    # ``isinstance`` is slow here, because a Deferred has an abstract base class.
    if work is None or type(work) is Invocation:
        return work
    invocation = Invocation(work)
    CURRENT_WORK.set(invocation)
    return invocation


def current_entry() -> Entry | None:
    """Return the entry whose code is running, or None outside the application's code."""
    work = CURRENT_WORK.get()
    return work.entry if type(work) is Invocation else work


def current_loop() -> asyncio.AbstractEventLoop | None:
    """Return the loop if a task of code with ``@use_asyncio``, or a child of that task, is running. Otherwise None."""
    entry = current_entry()
    # A callback inherits the context of the code that scheduled it, so the entry alone is not enough.
    return None if entry is None or running_task() is None else entry.loop


def discard_reported(failure: Failure) -> None:
    """Discard the failure of an invocation whose result is unused. Its entry has reported it, if it was unexpected."""


def _cancel_once_started(task: asyncio.Task[Any], coroutine: Steps) -> None:
    """Cancel ``task``, but let it reach its first ``await``, as a coroutine that Twisted runs always does."""
    if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
        task.get_loop().call_soon(task.cancel)
    else:
        task.cancel()
