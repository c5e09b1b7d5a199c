"""The service that starts and stops the application's plugins and handlers."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from pathlib import Path

from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.config import Config
from relay.core.sessions.call_drain import STOPPING
from relay.core.sessions.session import Session
from relay.hosting.error_log import ErrorKind
from relay.hosting.host import CLEANUP_S_MAX
from relay.hosting.invocation import Invocation
from relay.node.core import CoreService
from relay.node.in_process.service import InProcessService
from relay.node.service import NodeService, NodeServices
from relay.node.start_errors import StartErrorFile
from relay.node.stop_deadline import GRACE_S, POLL_S, StopStep

log = Logger()


class HandlerService(NodeService):
    """Starts and stops plugins and handlers. While the node runs, the core calls them directly."""

    is_always_awaited = True  # It spans several steps of a stop, and keeps their limits by itself.

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._core = node[CoreService]
        self._start_overdue_at_s = math.inf
        self._stop_node = node.plugin_failed
        self._plugins_started: Deferred[None] = Deferred()
        self._start_errors = StartErrorFile(Path(node.config.data), node.process.number, self._core.errors)

    def startService(self) -> None:
        """Start the plugins."""
        super().startService()
        self._start_overdue_at_s = self._node.reactor.seconds() + self._node.config.handlers.start_wait_s
        self._start_errors.load()
        core = self._core
        started = Deferred.fromCoroutine(core.hooks.start(core.node_api))
        started.addCallbacks(self._plugin_start_succeeded, self._plugin_start_failed)

    def when_plugins_started(self, function: Callable[[], None]) -> None:
        """Call ``function`` once all plugins have started. It is never called if one of them fails."""
        self._plugins_started.addCallback(lambda _: function())
        self._plugins_started.addErrback(lambda failure: log.failure("{function} failed", failure, function=function))

    def reconfigure(self, config: Config) -> None:
        """Reject invalid plugin settings. The plugins get valid ones only when no other service can reject them."""
        self._core.plugin_settings.check(config)

    def reconfigured(self, config: Config) -> None:
        """Give the plugins their new settings."""
        self._core.plugin_settings.apply(config)

    def wind_down(self) -> Deferred[bool]:
        """Give a running ``start`` a while to return. Some never do, so even a long deadline does not prolong this."""
        if self._node.reactor.seconds() >= self._start_overdue_at_s:
            return succeed(True)  # A ``start`` that is still running is one that serves until the stop.
        hooks = self._core.hooks
        waiting = self._node.stop_deadline.wait_while("the plugins to start", lambda: hooks.is_starting, GRACE_S)
        return Deferred.fromCoroutine(waiting)

    def end_sessions(self) -> Deferred[None]:
        """Tell the plugins of the sessions that end with this process, and wait for session hooks and pushes."""
        return Deferred.fromCoroutine(self._end_sessions())

    async def _end_sessions(self) -> None:
        await self._finish_session_hooks()
        # This comes last, so that a handler which never returns cannot use up the time of the session hooks.
        await self._finish_pushes()

    async def _finish_pushes(self) -> None:
        """Wait for the handlers of the accepted pushes, because their senders will not repeat them.

        Each gets ``timing.push_drain_s`` from the signal, or from its start if that is later. With a deadline, the wait
        ends at the latest with the time for running work.
        """
        clock = self._node.reactor
        deadline = self._node.stop_deadline
        limit_s = self._node.config.timing.push_drain_s
        running = self._core.application.running_pushes
        # Later pushes are not awaited, or a plugin that keeps sending them would prolong the stop.
        awaited = list(running)

        def is_busy() -> bool:
            # The newest handler is the last one to run out of time.
            while awaited and awaited[-1] not in running:
                awaited.pop()
            return bool(awaited) and min(deadline.elapsed_s, clock.seconds() - running[awaited[-1]]) < limit_s

        await deadline.wait_while("the handlers of pushes", is_busy, limit_s, StopStep.WORK)

    async def _finish_session_hooks(self) -> None:
        hooks = self._core.hooks
        doomed = self._doomed_sessions() if self._core.plugins else []

        def is_busy() -> bool:
            # This stops with the wait, so a hook that blocks cannot prolong the stop by much.
            turn_ends_s = self._node.reactor.seconds() + POLL_S
            while doomed and hooks.can_announce_end and self._node.reactor.seconds() <= turn_ends_s:
                hooks.announce_end(doomed.pop(), STOPPING)
            return bool(doomed) or hooks.has_running_farewells

        await self._node.stop_deadline.wait_while("session hooks", is_busy)

    def _doomed_sessions(self) -> list[Session]:
        """Return the sessions that are waiting to be resumed, but that neither a store nor another node will keep."""
        hub = self._core.hub
        if hub.migrations is not None and hub.migrations.has_successors():
            return []
        return [session for session in hub.sessions.values() if session.peer is None and session.persistent is None]

    def stopService(self) -> Deferred[None]:
        """Fail the calls that are still in flight, and stop the plugins."""
        was_running = bool(self.running)
        super().stopService()
        return Deferred.fromCoroutine(self._stop(was_running))

    async def _stop(self, was_running: bool) -> None:
        deadline = self._node.stop_deadline
        try:
            self._core.application.stop(keep_built_in=True)  # A plugin's ``stop`` may still use keys and locks.
            self._core.plugin_settings.stop()
            if was_running:  # Otherwise start-up failed before the plugins were started.
                await self._cancel_and_clean_up()
                await self._stop_plugins()
        finally:
            deadline.advance(StopStep.SERVICES)
        await self._node.process.wait_for_others(self._node)

    async def _cancel_and_clean_up(self) -> None:
        deadline = self._node.stop_deadline
        interrupting = Deferred.fromCoroutine(self._node[InProcessService].interrupt_jobs())
        # asyncio tasks have a time of their own. Twisted coroutines and threads must also keep within the stop's.
        cancelling = Deferred.fromCoroutine(self._core.hooks.cancel_running())
        await deadline.wait_for("cancelled tasks to end", cancelling, math.inf)
        await interrupting
        for invocation in list(self._core.host.running):
            is_cleaning_up = partial(_is_cleaning_up, invocation, self._node.reactor)
            if not await deadline.wait_while(f"{invocation.entry.label} to end", is_cleaning_up):
                return

    async def _stop_plugins(self) -> None:
        deadline = self._node.stop_deadline
        deadline.advance(StopStep.STOP_HOOKS)
        step = StopStep.STOP_HOOKS
        for stopping in self._core.hooks.stop_plugins():
            if not await deadline.wait_for(stopping.entry.label, stopping, math.inf, step):
                stopping.cancel()
                step = StopStep.SERVICES  # The remaining hooks borrow from the next step.

    def _plugin_start_succeeded(self, _: None) -> None:
        self._start_errors.delete()
        self._core.plugin_settings.start()
        self._plugins_started.callback(None)

    def _plugin_start_failed(self, failure: Failure) -> None:
        """Stop the node. A plugin that fails to start is a configuration error."""
        if failure.check(CancelledError):  # The node is stopping anyway.
            return
        log.critical("{error}", error=failure.getErrorMessage())
        self._start_errors.save()
        self._stop_node()


def _is_cleaning_up(invocation: Invocation, clock: IReactorTime) -> bool:
    # A coroutine that goes on for longer has probably swallowed its cancellation, and may be waiting for ``stop``.
    is_ending = invocation.is_waiting and clock.seconds() - invocation.cancelled_at < CLEANUP_S_MAX
    # A thread of ``start`` may be meant to run until ``stop`` tells it to end.
    has_threads = bool(invocation.threads) and invocation.entry.kind != ErrorKind.START
    return invocation.was_cancelled and (is_ending or has_threads)
