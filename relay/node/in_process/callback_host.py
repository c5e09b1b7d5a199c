"""Runs the callbacks of a client from ``node.connect()`` as invocations, and reports their errors.

The client handles a callback's exception itself, for example by returning a job to its queue. That code runs within the
invocation, so the error is reported in the context of the call that raised it.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextvars import Context, copy_context
from typing import Any

from relay.client.launcher import FINISHED, CallbackKind, Step
from relay.client.runtime import Task
from relay.client.tx import log
from relay.hosting.awaiting import run_inline
from relay.hosting.contexts import CURRENT_TRACE
from relay.hosting.entry import Entry, is_never_expected
from relay.hosting.error_log import ErrorKind, ErrorLog, describe_exception
from relay.hosting.host import Host
from relay.hosting.invocation import Invocation, current_invocation
from relay.node.stop_deadline import StopDeadline, StopStep
from relay.util.coroutines import CANCELLATIONS
from relay.wire import kinds
from relay.wire.message import Message


class NodeCallbackHost:
    """Implements ``relay.client.callbacks.CallbackHost`` for one client.

    Args:
        owner: The name under which its work and errors are listed, which is usually a plugin's.
        loop: The loop on which its coroutines run as tasks, or None to run them on Twisted.
        track: Is given each invocation that has to wait.
    """

    def __init__(
        self,
        host: Host,
        errors: ErrorLog,
        owner: str,
        loop: asyncio.AbstractEventLoop | None,
        track: Callable[[Invocation], None],
        stop_deadline: StopDeadline,
    ) -> None:
        self.owner = owner
        self._host = host
        self._errors = errors
        self._loop = loop
        self._stop_deadline = stop_deadline
        self._track = track

    def launcher(self, kind: CallbackKind, name: str) -> EntryLauncher:
        """Return a launcher whose calls start with the variables that are set now, as a task would."""
        entry = Entry(
            self._host,
            self.owner,
            ErrorKind.CONSUMER if kind == "consumer" else ErrorKind.CALLBACK,
            name,
            label=f"a {kind} of {self.owner}",  # The name of a channel may contain a user's.
            loop=self._loop,
            # The client reports any exception of a provider, because it has to answer the caller.
            is_expected=is_cancellation if kind == "provider" else is_never_expected,
            failure_text=f"a {kind} of {self.owner} failed",
            log=log,
            context=copy_context(),
        )
        return EntryLauncher(entry, self._track)

    def callback_failed(self, what: str, error: BaseException) -> None:
        """Report the error of a provider or a callback."""
        note = self._errors.record if _is_requested_cancellation(error) else self._errors.report
        note(self.owner, ErrorKind.CALLBACK, what, error)

    def count_overruns(self, change: int) -> None:
        """Have the host report a problem for as long as a block goes on without its lock."""
        self._host.lost_lock_blocks += Counter({self.owner: change})  # This drops a count of zero.

    def job_failed(self, queue: str, error: BaseException, propagates: bool) -> str:
        """Report the error of a consumer. Return it masked, because whoever manages the queue can read the reason."""
        if not isinstance(error, (*CANCELLATIONS, GeneratorExit)):
            # An exception that propagates reaches error trackers later, unless the application handles it.
            note = self._errors.record if propagates else self._errors.report
            note(self.owner, ErrorKind.CONSUMER, queue, error)
        return self._errors.clean(describe_exception(error))

    def mask(self, text: str) -> str:
        """Return ``text`` without the application's secrets."""
        return self._errors.clean(text, sys.maxsize)

    def is_caused_by_stop(self, error: BaseException) -> bool:
        """Return whether the node's stop may have caused a job's error, by cancelling it or closing what it uses."""
        deadline = self._stop_deadline
        return deadline.step > StopStep.WORK or (deadline.has_started and is_cancellation(error))


class EntryLauncher:
    """Implements ``relay.client.launcher.Launcher`` with an entry."""

    def __init__(self, entry: Entry, track: Callable[[Invocation], None]) -> None:
        self._entry = entry
        self._track = track

    def start(self, message: Message | None, step: Step, *args: Any) -> Task:
        try:
            invocation: Invocation | None = self._entry.invoke(step, *args, context=self._new_context(message))
        except BaseException:  # noqa: BLE001 - the entry has reported it
            return FINISHED
        if invocation is None:
            return FINISHED
        self._track(invocation)
        return invocation

    def run(self, message: Message, step: Callable[..., Awaitable[None]], *args: Any) -> Awaitable[None]:
        return run_inline(self._entry, step, *args, context=self._new_context(message))

    def _new_context(self, message: Message | None) -> Context:
        if message is None or self._entry.host.on_trace is None:
            return self._entry.new_context()
        # A message without a trace must not join the current one, which may be that of the call that subscribed.
        token = CURRENT_TRACE.set(message.get(kinds.TRACEPARENT, ""))
        try:
            return self._entry.new_context()
        finally:
            CURRENT_TRACE.reset(token)


def is_cancellation(error: BaseException) -> bool:
    """Return whether ``error`` is Twisted's or asyncio's ``CancelledError``."""
    return isinstance(error, CANCELLATIONS)


def _is_requested_cancellation(error: BaseException) -> bool:
    invocation = current_invocation() if is_cancellation(error) else None
    return invocation is not None and invocation.was_cancelled
