"""The state that all of a process's entries share."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextvars import Context, copy_context
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakValueDictionary

from twisted.internet.defer import DeferredList
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from relay.hosting.asyncio_choice import chosen_loop
from relay.hosting.contexts import CURRENT_TRACE, CURRENT_WORK, MessageContext
from relay.hosting.error_log import ErrorKind, ErrorLog
from relay.hosting.sentry_scopes import is_sentry_imported
from relay.hosting.start_gate import NO_GATES, StartGate, StartGates
from relay.hosting.threads import thread_problems
from relay.interfaces.problems import Problem

if TYPE_CHECKING:
    from relay.hosting.invocation import Invocation
    from relay.hosting.limits import RunningLimit

CLEANUP_S_MAX: Final = 5.0
"""How long a stopping plugin's cancelled tasks may take to end."""
OVERRUN_S: Final = 30.0
"""Cancelled work is a problem if it, or one of its threads, is still running after this long."""

log = Logger()


class Host:
    """Hosts the application's code in one process.

    Args:
        errors: Keeps the application's errors for operators, and passes them to error trackers.
        hook_timeout_s: The time limit for the application's hooks, or 0 if they have none.

    Attributes:
        running: The invocations that are waiting or have threads, the oldest first.
        limits: The limits that ``problems`` reports.
        lost_lock_blocks: For each owner, how many blocks still run although they have lost their lock or lease.
        message: The context of the message that is being routed at this moment, if hooks may have set variables in it.
        on_trace: Called with the ``traceparent`` in each new context that belongs to a trace.
        thread_id: The reactor's thread.
        uses_sentry: Whether a copy of a context needs Sentry scopes of its own.
    """

    def __init__(
        self,
        clock: IReactorTime,
        errors: ErrorLog | None = None,
        start_gates: StartGates = NO_GATES,
        hook_timeout_s: float = 0,
    ) -> None:
        self.clock = clock
        self.errors = errors
        self.start_gates = start_gates
        self.hook_timeout_s = hook_timeout_s
        self.running: dict[Invocation, None] = {}
        self.limits: list[RunningLimit] = []
        self.lost_lock_blocks: Counter[str] = Counter()
        self.message: MessageContext | None = None
        self.on_trace: Callable[[str], None] | None = None
        self.thread_id = threading.get_ident()
        self.uses_sentry = False
        self._base_context = copy_context()
        self._followers: WeakValueDictionary[int, Context] = WeakValueDictionary()  # A context is not hashable.

    def loop_of(self, plugin: Any) -> asyncio.AbstractEventLoop | None:
        """Return the loop on which a plugin's coroutines run as tasks, or None. May raise ``ConfigError``."""
        return chosen_loop(type(plugin), f"the plugin {getattr(plugin, 'name', '')}", self.clock)

    def start_gate_of(self, plugin: object) -> StartGate | None:
        """Return the gate that holds a plugin's handlers and hooks until it has started, if it has one."""
        return self.start_gates.get(id(plugin))

    # --- contexts -----------------------------------------------------------------------------------------------------

    def follow_base_context(self) -> Context:
        """Return a copy of the base context, which ``adopt_variables`` keeps up to date."""
        context = self._base_context.copy()
        self._followers[id(context)] = context
        return context

    def adopt_variables(self) -> None:
        """Give the current context's variables to all later invocations.

        Call this in the reactor's thread, after code may have set some for the whole program, as an import does.
        """
        self.thread_id = threading.get_ident()
        self.detect_sentry()
        contexts = [self._base_context, *self._followers.values()]
        for variable, value in copy_context().items():
            if variable is not CURRENT_WORK and variable is not CURRENT_TRACE:
                for context in contexts:
                    context.run(variable.set, value)

    def follow_traces(self, on_trace: Callable[[str], None] | None) -> None:
        """Set ``on_trace``. Pass None to remove it."""
        self.on_trace = on_trace

    def detect_sentry(self) -> None:
        """Update ``uses_sentry``. Call this when keeping a context, which may refer to Sentry's scopes."""
        self.uses_sentry = is_sentry_imported()

    def enter_trace(self, traceparent: str) -> None:
        """Make the current context a part of a trace."""
        CURRENT_TRACE.set(traceparent)
        if self.on_trace is not None:
            self.on_trace(traceparent)

    def message_of(self, session: object) -> MessageContext | None:
        """Return the context of the message that is being routed, if ``session`` has sent it."""
        message = self.message
        return message if message is not None and message.session is session else None

    def call_for_message(self, message: MessageContext | None, function: Callable[..., Any], *args: Any) -> Any:
        """Call ``function`` with ``message`` as the context of the message that is being routed.

        This is an attribute and no context variable, because a timer that is set meanwhile must not inherit it.
        """
        previous = self.message
        self.message = message
        try:
            return function(*args)
        finally:
            self.message = previous

    # --- running work -------------------------------------------------------------------------------------------------

    def problems(self) -> Iterator[Problem]:
        """Yield a problem for each limit and each thread pool that is full, and for cancelled work that still runs."""
        for limit in sorted(self.limits, key=lambda limit: limit.subject):
            yield from limit.problems()
        yield from thread_problems(self.running, self.clock.seconds())

        cancelled_by = self.clock.seconds() - OVERRUN_S
        # A singleton reports this itself, and much sooner.
        overrunning = (each for each in self.running if each.cancelled_at <= cancelled_by)
        for label in sorted({each.entry.label for each in overrunning if each.entry.kind != ErrorKind.TASK}):
            text = f"{label} is still running {OVERRUN_S:g} s after its cancellation"
            yield Problem("application", f"{text}; 'relay application running' shows where")
        for owner in sorted(self.lost_lock_blocks):
            text = f"a block of {owner} has lost its lock or lease, but ignores the cancellation and is still running"
            yield Problem("application", f"{text}; 'relay application errors' names the lock")

    async def wait_for_cancelled(self, invocations: Iterable[Invocation]) -> None:
        """Give those of ``invocations`` that are cancelled asyncio tasks up to ``CLEANUP_S_MAX`` to end.

        Twisted resumes a coroutine while it is being cancelled, so the others have had their chance.
        """
        cancelled = [each for each in invocations if each.was_cancelled and each.is_waiting and each.entry.loop]
        if not cancelled:
            return
        all_ended = DeferredList([invocation.when_ended() for invocation in cancelled], consumeErrors=True)
        timer = self.clock.callLater(CLEANUP_S_MAX, all_ended.cancel)
        await all_ended
        if timer.active():
            timer.cancel()
        for invocation in cancelled:
            if invocation.is_waiting:
                text = "{label} is still running {s:g} s after it was cancelled"
                log.warn(text, label=invocation.entry.label, s=CLEANUP_S_MAX)
