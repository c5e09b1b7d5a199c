"""Cancels the body of an ``async with`` block, whether an asyncio task or a Deferred runs it."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any, Final

from relay.client.runtime import Runtime, Task
from relay.errors import ConfigError

REPEAT_S: Final = 1.0
"""The interval at which a body that goes on is cancelled again."""


class Aborted(BaseException):
    """Raised in code that has gone on after its cancellation, when another process may be doing the same work.

    Twisted's ``CancelledError`` is an ordinary exception, so a loop with ``except Exception`` swallows it by accident.
    """

    def __init__(self) -> None:
        super().__init__("this code was cancelled, and must not go on")


class CancelScope:
    """Cancels whatever the coroutine that created it is waiting for.

    Create it directly after the coroutine has been woken by a timer. Before that, a coroutine that was started eagerly
    runs on the stack of its caller, and would be mistaken for it.

    On Twisted, each cancellation after the first raises ``Aborted``.

    Args:
        on_overrun: Called once if the body has survived two cancellations.
    """

    def __init__(self, runtime: Runtime, on_overrun: Callable[[], object] = lambda: None) -> None:
        self._runtime = runtime
        self._on_overrun = on_overrun
        self._aborted: Aborted | None = None
        self._timer: Task | None = None
        self._cancel_count = 0
        self._task = _current_asyncio_task()
        self._earlier_cancel_count = 0 if self._task is None else self._task.cancelling()
        self._twisted_status = _current_twisted_status() if self._task is None else None

    def cancel(self) -> None:
        """Cancel the body in the next iteration of the event loop, when it is certainly suspended."""
        if self._timer is None:
            self._timer = self._runtime.call_at(self._runtime.now(), self._cancel_now)

    def close(self, raised: BaseException | None) -> bool:
        """Stop cancelling. Return whether the caller may replace ``raised``, the body's exception, with its own.

        It may not if the program is exiting, or if something else has cancelled the asyncio task too.
        """
        is_own_abort = raised is self._aborted
        self._aborted = None  # Its traceback refers to this scope.
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None:
            for _ in range(self._cancel_count):
                self._task.uncancel()
            if isinstance(raised, asyncio.CancelledError):
                return self._cancel_count > 0 and self._task.cancelling() <= self._earlier_cancel_count
        # An enclosing scope's ``Aborted`` must go on to that scope.
        return raised is None or isinstance(raised, Exception) or is_own_abort

    def _cancel_now(self) -> None:
        # On Twisted, the body ends during the cancellation, and ``close`` must find this timer.
        self._timer = self._runtime.call_at(self._runtime.now() + REPEAT_S, self._cancel_now)
        self._cancel_count += 1
        if self._cancel_count == 3:
            self._on_overrun()
        if self._task is not None:
            self._task.cancel()
            return

        assert self._twisted_status is not None
        awaited = self._twisted_status.waitingOn
        if self._cancel_count > 1:
            # The coroutine's own callback is the last one, and Twisted has no public way to add one before it.
            awaited.addErrback(self._abort)
            awaited._callbacks.insert(-1, awaited._callbacks.pop())
        awaited.cancel()

    def _abort(self, failure: object) -> None:
        self._aborted = Aborted()
        raise self._aborted


def is_cancellation(error: BaseException | None) -> bool:
    """Return whether ``error`` is the cancellation of an asyncio task or of a Deferred."""
    defer = sys.modules.get("twisted.internet.defer")  # A client on asyncio does not import Twisted.
    if defer is not None and isinstance(error, defer.CancelledError):
        return True
    return isinstance(error, asyncio.CancelledError | Aborted)


def _current_asyncio_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # No event loop is running.
        return None


def _current_twisted_status() -> Any:
    """Return the object in which Twisted records what the running coroutine waits for.

    Twisted has no counterpart to ``asyncio.current_task``, so this looks for the function that drives the coroutine.
    """
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code.co_name == "_inlineCallbacks" and frame.f_globals["__name__"] == "twisted.internet.defer":
            return frame.f_locals["status"]
        frame = frame.f_back
    raise ConfigError("this block could not be cancelled; run it in an asyncio task, or with Deferred.fromCoroutine")
