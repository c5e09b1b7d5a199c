"""Ends the process of a node or worker, in the same way for a stop, a restart and a failed start.

    stop sequence ─▶ the reactor stops ─▶ Python ends executors, joins threads ─▶ workers ─▶ atexit ─▶ exit or exec

Python's own shutdown does the third step, so a restart too lets the main program return. It continues in an ``atexit``
handler that is registered last, and therefore runs first.

The watchdog's thread enforces the limits, because the main thread may be blocked at any point:

- If the application blocks the reactor beyond the limit of a step, it gets ``StopOverdue``, and the sequence goes on.
- When the threads' time is up, the main thread is made to go on to the ``atexit`` handlers.
- At the deadline, the watchdog itself exits or executes. It gives stores that are being flushed a little longer.
"""

from __future__ import annotations

import atexit
import math
import os
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, MutableMapping
from contextlib import suppress
from typing import Any, Final, NoReturn, cast

from twisted.internet.error import ReactorNotRunning
from twisted.logger import ILogObserver, Logger, globalLogPublisher

from relay.hosting.asyncio_tasks import describe_unfinished_tasks
from relay.hosting.contexts import CURRENT_WORK
from relay.node.process.logs import LogWriter
from relay.node.process.signals import STOPPING
from relay.node.process.watchdog import POLL_S, Watchdog
from relay.node.service import NodeServices
from relay.node.stop_deadline import StopStep

log = Logger()

THREADS_S_MAX: Final = 60.0
"""How long threads and child processes may outlive the services, if there is no deadline."""
THREADS_S_MIN: Final = 0.2
EXIT_S_MAX: Final = 10.0
"""How long the ``atexit`` handlers may take after that time has run out. Otherwise only a deadline limits them."""
EXIT_S_MIN: Final = 1.0
FLUSH_S_MAX: Final = 3.0
"""How far the stores may overrun the deadline."""
BLOCKED_CHECKS: Final = round(0.5 / POLL_S)
"""The reactor counts as blocked after this many checks without an iteration. A paused process makes no checks."""


class StopOverdue(Exception):
    """Raised in code that blocks the reactor when its part of ``timing.stop_max_s`` is over."""


class ProcessEnding:
    """Runs the stop sequence of ``node``, and then ends the process in time.

    Args:
        writer: The process's log, which twistd disconnects when the reactor has stopped.
        twistd: twistd's options, if it runs the process.

    Attributes:
        is_stop_requested: Whether a signal to stop has arrived, even if the reactor has not handled it.
        is_ending: Whether the services have begun to stop because the process is about to end.
    """

    def __init__(
        self, node: NodeServices, writer: LogWriter | None, twistd: MutableMapping[str, Any] | None = None
    ) -> None:
        self._node = node
        self._reactor = node.reactor
        self._deadline = node.stop_deadline
        self._writer = writer
        self._twistd = twistd or {}
        self._watchdog = Watchdog(self._check, self._note_signals)
        self._pid = os.getpid()
        self._pidfile = ""
        self._signal_count = 0
        self._start_again: Callable[[], None] | None = None
        self._status = 0
        self._missed_checks = 0
        self._services_stopped_s: float | None = None
        self._are_threads_overdue = False
        self._earliest_exit_s = -math.inf
        self._is_finishing = False
        self._leaving = threading.Lock()
        self.is_stop_requested = False
        self.is_ending = False

    # --- the ways to end ----------------------------------------------------------------------------------------------

    def watch_signals(self) -> None:
        """Notice the signals to stop even while the reactor is blocked. Call this after installing their handlers."""
        self._watchdog.start()
        # uvloop sets its wake-up descriptor only when its first iteration begins.
        self._reactor.callLater(0, self._watchdog.watch_signals, STOPPING)

    def count_signal(self) -> None:
        """Start the clock, or cut the stop short. Call this in the handler of each signal to stop."""
        if os.getpid() == self._pid:  # A forked child inherits the handler.
            self._signal_count += 1
            self._note_signals(self._signal_count)

    def _note_signals(self, count: int) -> None:
        # The handler and the watchdog count separately, because either may miss a signal.
        self.is_stop_requested = True
        self._start_clock()
        if count > 1:
            self._deadline.hurry()

    def stop(self) -> None:
        """Drain the node, and then stop it. This does nothing if it is stopping already."""
        if self._node.is_draining or not self._node.running:
            return
        self._start_clock()
        self._node.drain().addBoth(lambda _: self.stop_without_draining())

    def restart(self, start_again: Callable[[], None]) -> None:
        """Stop, but call ``start_again`` instead of exiting. It may be called in any thread, and may return."""
        self._start_again = start_again
        self.stop()

    def cancel_restart(self) -> None:
        """Exit after all."""
        self._start_again = None

    def fail(self) -> None:
        """Stop without draining, and exit with status 1."""
        self._status = 1
        self.stop_without_draining()

    def stop_without_draining(self) -> None:
        """Stop the reactor, which stops the services first."""
        self._reactor.callWhenRunning(self._stop_reactor)

    def _stop_reactor(self) -> None:
        with suppress(ReactorNotRunning):
            self._reactor.stop()

    def _start_clock(self) -> None:
        self._deadline.start()
        self._watchdog.arm()

    def before_stopping_services(self) -> None:
        """Note that the process is about to end. The application may have stopped the reactor by itself."""
        self.is_ending = True
        self._watchdog.start()
        self._start_clock()

    def after_stopping_services(self, status: int = 0) -> None:
        """Begin the time of the threads, and prepare for the end of the main program, with at least this status."""
        if not self.is_ending:
            return
        self._status = max(self._status, status)
        self._services_stopped_s = self._reactor.seconds()
        dropped = describe_unfinished_tasks(self._reactor)
        if dropped:
            advice = "await such work in a room's closed(), or end it in a plugin's stop()"
            log.warn("dropping unfinished asyncio tasks: {tasks}; {advice}", tasks=dropped, advice=advice)
        if self._start_again is not None:
            self._take_pidfile()
        atexit.register(self._finish)

    def _take_pidfile(self) -> None:
        """Keep twistd from removing its PID file."""
        if self._twistd.get("pidfile"):
            self._pidfile = os.path.abspath(self._twistd["pidfile"])
            self._twistd["pidfile"] = ""

    # --- after the services -------------------------------------------------------------------------------------------

    def _finish(self) -> None:
        """Go on from where the threads have ended, or have had their time. This runs in the main thread."""
        if self._is_finishing or os.getpid() != self._pid:
            return
        self._is_finishing = True
        self._reconnect_log()
        self._wait_for_workers()
        if self._start_again is None and not (self._pidfile or self._status or self._are_threads_overdue):
            return  # Python does the rest, which includes flushing the files that are still open.

        # An ``atexit`` handler has no other way to act after the remaining ones, or to set the exit status.
        atexit._run_exitfuncs()
        self._leave(self._status)

    def _wait_for_workers(self) -> None:
        """Wait for the other workers, which keep the same times. Half of the time for ``atexit`` is theirs."""
        for process in self._node.process.child_processes(self._node):
            while process.poll() is None and sum(self._remaining_s()) > 0:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(POLL_S)
        self._kill_workers()

    def _kill_workers(self) -> None:
        for process in self._node.process.child_processes(self._node):
            if process.poll() is None:
                log.warn("the worker with pid {pid} has not ended in time; killing it", pid=process.pid)
                process.kill()
                process.wait()

    def _leave(self, status: int) -> NoReturn:
        """Start again or exit, without any further clean-up."""
        self._leaving.acquire()  # If both threads get here, the second one waits for the end.
        try:
            for stream in (sys.__stdout__, sys.__stderr__):
                if stream is not None:
                    with suppress(OSError, ValueError):  # It has been closed, at either end.
                        stream.flush()
            if self._start_again is not None and not self._status:
                self._start_again()
            self._take_pidfile()
            if self._pidfile:
                os.unlink(self._pidfile)
        finally:
            os._exit(status)

    def _reconnect_log(self) -> None:
        if self._writer is not None and not self._reactor.running:
            globalLogPublisher.addObserver(cast(ILogObserver, self._writer))

    # --- in the watchdog's thread -------------------------------------------------------------------------------------

    def _remaining_s(self) -> tuple[float, float]:
        """Return the time that is left for the threads, and until the process must have ended."""
        assert self._services_stopped_s is not None
        waited_s = self._reactor.seconds() - self._services_stopped_s
        threads_s = self._deadline.remaining_s(StopStep.STOP_HOOKS)
        exit_s = self._deadline.remaining_s(StopStep.EXIT)
        if exit_s == math.inf:
            threads_s = THREADS_S_MAX - waited_s
            exit_s = threads_s + EXIT_S_MAX
        # Services that stop late leave both steps their minimum.
        threads_s = max(min(threads_s, exit_s - EXIT_S_MIN), THREADS_S_MIN - waited_s)
        exit_s = max(exit_s, self._earliest_exit_s - self._reactor.seconds())
        return threads_s, max(exit_s, threads_s + EXIT_S_MIN)

    def _check(self) -> None:
        if self._services_stopped_s is None:
            self._check_reactor()
        else:
            self._check_threads()

    def _check_reactor(self) -> None:
        deadline = self._deadline
        if not self._missed_checks:
            self._reactor.callFromThread(self._note_progress)
        self._missed_checks += 1

        # From ``SERVICES`` on, a blocked reactor is most likely flushing a store.
        runs_application = deadline.step < StopStep.SERVICES
        is_overdue = deadline.remaining_s(max(deadline.step, StopStep.CLEAN_UP)) <= 0
        if runs_application and is_overdue and self._missed_checks >= BLOCKED_CHECKS:
            self._watchdog.interrupt_main_thread(self._raise_overdue)

        is_stuck = runs_application and self._missed_checks >= 2 * BLOCKED_CHECKS
        if deadline.remaining_s(StopStep.EXIT) <= (0.0 if is_stuck else -FLUSH_S_MAX):
            self._end_now("the node has not stopped in time, and its stores are not closed", status=1)

    def _note_progress(self) -> None:
        self._missed_checks = 0

    def _raise_overdue(self) -> None:
        # The reactor may have continued since the check, and an exception could corrupt the state of relay's own code.
        if self._missed_checks >= BLOCKED_CHECKS and CURRENT_WORK.get() is not None:
            self._note_progress()
            raise StopOverdue("the node must stop now, and this code is blocking it")

    def _check_threads(self) -> None:
        threads_s, exit_s = self._remaining_s()
        if threads_s <= 0 and not self._deadline.is_set and self._have_threads_ended_in_time():
            return
        if exit_s <= 0:
            self._end_now("the process has not ended in time", self._status)
        if threads_s > 0 or self._are_threads_overdue:
            return

        self._are_threads_overdue = True
        self._log_stacks("threads or child processes have not ended in time, so the process ends without them")
        _kill_multiprocessing_children()
        # Logging the stacks reads source files, which must not use up the time of the ``atexit`` handlers.
        self._earliest_exit_s = self._reactor.seconds() + EXIT_S_MIN
        self._watchdog.interrupt_main_thread(self._finish)

    def _have_threads_ended_in_time(self) -> bool:
        # ``multiprocessing`` joins its children in an ``atexit`` handler, so they may outlive the threads.
        return self._is_finishing and not self._are_threads_overdue and not _multiprocessing_children()

    def _end_now(self, reason: str, status: int) -> NoReturn:
        try:
            self._log_stacks(reason)
            _kill_multiprocessing_children()
            self._kill_workers()
        finally:
            self._leave(status)

    def _log_stacks(self, reason: str) -> None:
        self._reconnect_log()
        log.error("{reason}", reason=reason, log_traceback=_describe_unfinished())


def _describe_unfinished() -> str:
    """Return the stacks of the threads that keep the process alive, and the names of its multiprocessing children."""
    frames = sys._current_frames()
    lines = []
    for thread in threading.enumerate():
        if not thread.daemon and thread.ident in frames:
            lines.append(f"Thread {thread.name}:\n")
            lines += traceback.format_stack(frames[thread.ident])
    lines += [f"Process {child.name} (pid {child.pid})\n" for child in _multiprocessing_children()]
    return "".join(lines).rstrip()


def _multiprocessing_children() -> list[Any]:
    multiprocessing = sys.modules.get("multiprocessing")
    return [] if multiprocessing is None else list(multiprocessing.active_children())


def _kill_multiprocessing_children() -> None:
    # A forked child would keep the node's ports and the lock on its data.
    for child in _multiprocessing_children():
        child.kill()
