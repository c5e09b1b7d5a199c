"""Calls one piece of the application's code, and reports its failures."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from contextvars import Context
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final

from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.errors import RelayError
from relay.hosting.asyncio_choice import is_asyncio_misuse
from relay.hosting.asyncio_tasks import can_start_eagerly, create_task
from relay.hosting.awaiting import call_and_wait, wait_for
from relay.hosting.contexts import CURRENT_TRACE, CURRENT_WORK
from relay.hosting.error_log import ErrorKind
from relay.hosting.error_records import without_forwarding
from relay.hosting.invocation import Invocation, Steps, TaskCoroutine, current_invocation, outcome_of
from relay.hosting.sentry_scopes import copy_with_own_scopes

if TYPE_CHECKING:
    from relay.hosting.call_timing import CallTimer
    from relay.hosting.host import Host
    from relay.util.log_throttle import LogThrottle

ASYNCIO_ADVICE: Final = "; to await asyncio code, decorate the plugin's class with @relay.app.use_asyncio"

_log = Logger(__name__)


def is_answer(error: BaseException) -> bool:
    """Return whether ``error`` is meant for a client. Use it as ``is_expected`` for code that can reject a request."""
    return isinstance(error, RelayError)


def is_never_expected(error: BaseException) -> bool:
    """Return False. This is the ``is_expected`` of code that has no caller to answer."""
    return False


class Entry:
    """A handler, hook, task or callback. It is built once, and used for all calls.

    Args:
        owner: The name of the plugin, component or room class, or "" for relay's own code.
        source: Shown to operators with ``kind``: the name of the procedure, hook, queue or task.
        label: Names it in metrics, logs and problems, so it must not contain clients' data. The default is
            ``OWNER.SOURCE``.
        loop: The loop on which its coroutines run as tasks, or None to run them on Twisted.
        timer: Records for how long it blocks the reactor, and counts its errors.
        is_expected: Returns whether an exception is an ordinary outcome, and so is not reported.
        failure_text: Begins the log entry for an unexpected exception. If it is "", the caller does the logging.
        throttle: Limits those log entries.
        context: The variables with which each call starts. The default is the host's base context.
        is_short_lived: Whether it may be dropped while the node runs, as any entry with a ``context`` may.

    Attributes:
        base_context: The variables with which each call starts.
    """

    def __init__(
        self,
        host: Host,
        owner: str,
        kind: ErrorKind,
        source: str,
        *,
        label: str = "",
        loop: asyncio.AbstractEventLoop | None = None,
        timer: CallTimer | None = None,
        is_expected: Callable[[BaseException], bool] = is_never_expected,
        failure_text: str = "",
        log: Logger = _log,
        throttle: LogThrottle | None = None,
        context: Context | None = None,
        is_short_lived: bool = False,
    ) -> None:
        self.host = host
        self.owner = owner
        self.kind = kind
        self.source = source
        self.label = label or f"{owner}.{source}"
        self.loop = loop
        self.timer = timer
        self._is_expected = is_expected
        self._failure_text = failure_text
        self._log = log
        self._throttle = throttle
        # Marking the base context saves a step in each call, but is a reference cycle. An entry with a context of its
        # own may be short-lived, and must not keep its creator's variables alive until the next full collection.
        self._is_base_marked = context is None and not is_short_lived
        self.base_context = host.follow_base_context() if context is None else context
        self.base_context.run(CURRENT_WORK.set, self if self._is_base_marked else None)
        self.base_context.run(CURRENT_TRACE.set, "")
        # The tags that ``start`` gives to Sentry are meant for the whole program.
        self._needs_own_scopes = bool(owner) and kind != ErrorKind.START
        host.detect_sentry()

    # --- calling ------------------------------------------------------------------------------------------------------

    def new_context(self, parent: Context | None = None, traceparent: str = "") -> Context:
        """Return the context for one call, which continues ``traceparent`` or else the current trace.

        Args:
            parent: The context to copy instead of ``base_context``.
        """
        context = self.base_context.copy() if parent is None else parent.copy()
        if self.host.uses_sentry and self._needs_own_scopes:
            context = context.run(copy_with_own_scopes)
        if parent is not None or not self._is_base_marked:
            context.run(CURRENT_WORK.set, self)
        traceparent = traceparent or CURRENT_TRACE.get()
        if traceparent:
            context.run(self.host.enter_trace, traceparent)
        return context

    def invoke(
        self,
        function: Callable[..., Any],
        *args: Any,
        context: Context | None = None,
        secrets: tuple[str, ...] = (),
        waits: bool = True,
    ) -> Any:
        """Call ``function``, and return its result, or an ``Invocation`` if it has to wait.

        An exception propagates after it has been reported. A coroutine starts at once, unless it is a task that the
        application's own task factory creates.

        Args:
            context: The context to run in, if it is not to be a new one.
            secrets: Credentials among the arguments, to be masked in an error.
            waits: Whether to wait for an awaitable result. If not, it is returned as it is.
        """
        if context is None:
            context = self.new_context()
        timer = self.timer
        started_at = 0.0 if timer is None else timer.fast_clock()
        try:
            result = context.run(function, *args)
            if result is not None and waits and inspect.isawaitable(result):
                return self.begin(result, context, secrets)
            return result
        except BaseException as error:
            self.report_if_unexpected(error, context, secrets)
            raise
        finally:
            if timer is not None:
                timer.record_duration(self.label, timer.fast_clock() - started_at)

    def start(self, function: Callable[..., Any], *args: Any, secrets: tuple[str, ...] = ()) -> Invocation:
        """Like ``invoke``, but always return an ``Invocation``. With asyncio, even a plain function runs in a task."""
        context = self.new_context()
        # It is created first, so that it also gets the threads of the coroutines that the function starts.
        invocation = context.run(current_invocation)
        assert invocation is not None
        try:
            result = self.invoke(call_and_wait, function, args, context=context, secrets=secrets)
        except BaseException:  # noqa: BLE001 - it has been reported, and goes to the caller
            invocation.errback()
        else:
            if result is not invocation:
                invocation.callback(result)
        return invocation

    def begin(self, awaitable: Awaitable[Any], context: Context, secrets: tuple[str, ...] = ()) -> Any:
        """Start waiting for what a function has returned. Return the result, or an ``Invocation``.

        This is the second half of ``invoke``, for a caller that has inlined the first. That caller must report an
        exception that is raised here.
        """
        coroutine = awaitable if isinstance(awaitable, CoroutineType) else wait_for(awaitable)
        if self.loop is not None and (coroutine is awaitable or isinstance(awaitable, asyncio.Future)):
            return self._begin_task(self.loop, coroutine, context, secrets)

        try:
            awaited = context.run(coroutine.send, None)
        except StopIteration as stop:
            return stop.value
        invocation = self._invocation_in(context, secrets)
        invocation.continue_on_twisted(coroutine, awaited, context)
        return invocation

    def begin_fully(self, awaitable: Awaitable[Any], context: Context, plain_class: type | None = None) -> Any:
        """Like ``begin``, but if a coroutine returns an awaitable without having waited, wait for that one too.

        Args:
            plain_class: A class of results that are known not to be awaitable.
        """
        result = self.begin(awaitable, context)
        if type(result) is not Invocation and type(result) is not plain_class and hasattr(result, "__await__"):
            return self.begin(result, context)
        return result

    def _begin_task(
        self, loop: asyncio.AbstractEventLoop, coroutine: Steps, context: Context, secrets: tuple[str, ...]
    ) -> Any:
        steps = TaskCoroutine(coroutine)
        if not can_start_eagerly(loop):
            self._invocation_in(context)  # The task's copy of the context must have it.
        task = create_task(loop, steps, self.label, context)
        if not task.done():
            invocation = self._invocation_in(context, secrets)
            invocation.continue_in_task(task, steps, context)
            return invocation
        outcome = outcome_of(task)
        if not isinstance(outcome, Failure):
            return outcome
        assert outcome.value is not None
        try:
            raise outcome.value
        finally:
            del outcome, task  # They refer to the exception, whose traceback refers to this frame.

    def _invocation_in(self, context: Context, secrets: tuple[str, ...] = ()) -> Invocation:
        invocation = context.run(current_invocation)
        assert invocation is not None
        invocation.secrets = secrets
        return invocation

    # --- reporting ----------------------------------------------------------------------------------------------------

    def report_if_unexpected(
        self, error: BaseException | Failure, context: Context, secrets: tuple[str, ...] = ()
    ) -> None:
        """Report ``error``, unless it is an ordinary outcome of this entry."""
        if not self._is_expected(_exception_of(error)):
            self.report(error, context, secrets)

    def report(
        self,
        error: BaseException | Failure,
        context: Context,
        secrets: tuple[str, ...] = (),
        failure_text: str | None = None,
    ) -> None:
        """Count and log an error, and pass it to operators and error trackers, within the variables of ``context``.

        Args:
            failure_text: Replaces the entry's own text. If it is "", nothing is logged.
        """
        text = self._failure_text if failure_text is None else failure_text
        # A copy is used because the context may have been entered further up the stack.
        context.copy().run(self._report, error, secrets, text)

    def advice_for(self, error: BaseException | None) -> str:
        """Return advice to append to a message about ``error`` if it comes from a lack of ``@use_asyncio``, or ""."""
        return ASYNCIO_ADVICE if self.loop is None and is_asyncio_misuse(error) else ""

    def _report(self, error: BaseException | Failure, secrets: tuple[str, ...], text: str) -> None:
        if self.owner and self.host.errors is not None:
            self.host.errors.report(self.owner, self.kind, self.source, error, *secrets)
        if not text:
            return
        if self.timer is not None:
            self.timer.errors[self.label] += 1

        if self._throttle is not None:
            suppressed = self._throttle.check(f"failed {self.label}")
            if suppressed is None:
                return
            text = f"{text} ({suppressed} more suppressed)"
        exception = _exception_of(error)
        failure = error if isinstance(error, Failure) else Failure(error)
        with without_forwarding(exception) if self.owner else nullcontext():
            self._log.failure("{text}{advice}", failure, text=text, advice=self.advice_for(exception))


def _exception_of(error: BaseException | Failure) -> BaseException:
    exception = error.value if isinstance(error, Failure) else error
    assert exception is not None
    return exception
