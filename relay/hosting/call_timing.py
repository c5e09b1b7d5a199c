"""Times application code (hooks, handlers and rooms), and logs slow calls.

Report code that ran synchronously with ``CallTimer.record_duration``.

A call is *suspended* while it waits for an asynchronous result. If the node has to wait for a suspended call, as it
does for a hook, call ``CallTimer.begin`` and later ``CallTimer.end``. Such a call is logged once it has taken longer
than ``slow_s`` (the setting ``slow_operation_ms`` in seconds), and again when it ends. One timer watches all of these
calls. A background call that merely waits does not count as slow.

The warning about a slow call gives the call's label, the total time, and the time for which the call blocked the
reactor before it first suspended.

Neither the warning nor the metrics cover ``routes``, ``start``, ``stop``, ``authenticate``, or the tasks that the
application creates itself.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import Any, Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

from relay.util.log_throttle import LogThrottle

WATCH_S_MIN: Final = 0.01

log = Logger(__name__)


class TimedCall:
    """A suspended call. ``blocked_s`` is the time for which it ran before it first suspended."""

    def __init__(self, label: str, started_at: float, blocked_s: float) -> None:
        self.label = label
        self.started_at = started_at
        self.blocked_s = blocked_s


class CallTimer:
    """Accumulates the run time and errors of application code, and logs slow calls.

    Attributes:
        seconds: The time for which the reactor was blocked, by label.
        errors: The number of failed calls, by label.
        throttle: Limits the log entries about those calls.
    """

    def __init__(self, clock: IReactorTime, slow_operation_ms: int) -> None:
        self.clock = clock
        self.slow_s = slow_operation_ms / 1000
        self.throttle = LogThrottle(clock)
        self._watched: dict[TimedCall, None] = {}
        self._timer: IDelayedCall | None = None
        self.seconds: defaultdict[str, float] = defaultdict(float)
        self.errors: defaultdict[str, int] = defaultdict(int)
        self.slow_calls = 0
        self.now = clock.seconds
        self.fast_clock: Callable[[], float] = getattr(clock, "monotonic", clock.seconds)
        """A clock that is cheaper to read than ``now``, if the reactor provides one.

        It starts from a different point in time than ``now``, so use it only to measure durations.
        """
        self.on_hook: Callable[[str, tuple[Any, ...], object, float], None] | None = None
        """Called after each hook with its label, arguments, result and duration in seconds."""

    def record_duration(self, label: str, seconds: float) -> None:
        """Record a synchronous step, and log it if it was slow."""
        self.seconds[label] += seconds
        if seconds >= self.slow_s:
            self._log_slow_call(label, seconds, seconds)

    def begin(self, label: str, started_at: float) -> TimedCall:
        """Start watching a call that has suspended. Its time so far has been recorded already."""
        blocked_s = self.now() - started_at
        operation = TimedCall(label, started_at, blocked_s)
        self._watched[operation] = None
        if self._timer is None:
            self._timer = self.clock.callLater(self.slow_s, self._log_overdue)
        return operation

    def end(self, operation: TimedCall) -> None:
        """Stop watching a finished call, and log it if it was slow."""
        self._watched.pop(operation, None)
        total_s = self.now() - operation.started_at
        if total_s >= self.slow_s:
            self._log_slow_call(operation.label, total_s, operation.blocked_s)

    def stop(self) -> None:
        """Stop watching all calls."""
        self._watched.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _log_slow_call(self, label: str, total_s: float, blocked_s: float) -> None:
        self.slow_calls += 1
        suppressed = self.throttle.check(f"slow {label}")
        if suppressed is not None:
            log.warn(
                "slow: {label} took {total_ms:.0f} ms, and blocked the node for {blocked_ms:.0f} ms"
                " ({others} more suppressed)",
                label=label,
                total_ms=total_s * 1000,
                blocked_ms=blocked_s * 1000,
                others=suppressed,
            )

    def _log_overdue(self) -> None:
        """Log the calls that have been running for too long. Each is logged only once."""
        self._timer = None
        now = self.now()
        for operation in list(self._watched):
            remaining_s = operation.started_at + self.slow_s - now
            if remaining_s > 0:
                self._timer = self.clock.callLater(max(remaining_s, WATCH_S_MIN), self._log_overdue)
                return

            del self._watched[operation]
            suppressed = self.throttle.check(f"lasting {operation.label}")
            if suppressed is not None:
                log.warn(
                    "slow: {label} is still running after {ms:.0f} ms ({others} more suppressed)",
                    label=operation.label,
                    ms=(now - operation.started_at) * 1000,
                    others=suppressed,
                )
