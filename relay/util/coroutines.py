"""Starts coroutines eagerly, creating a Deferred only for those that suspend.

Many coroutines never suspend. Running one as a plain call costs 0.3 µs, compared with 2 µs for a Deferred.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Generator
from types import TracebackType
from types import coroutine as generator_coroutine
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, FirstError
from twisted.python.failure import Failure

from relay.errors import RelayError

APPLICATION_EXCEPTIONS: Final = (Exception, SystemExit, KeyboardInterrupt, asyncio.CancelledError)
"""The exceptions to catch from application code.

They include ``SystemExit``, so that even ``sys.exit()`` in a handler fails only that call. ``GeneratorExit`` is not
caught, because it must propagate when a coroutine is closed.
"""


CANCELLATIONS: Final = (CancelledError, asyncio.CancelledError)
_DRIVING_MODULES: Final = frozenset(("twisted.internet.defer", "twisted.python.failure", "relay.hosting.invocation"))


def run_eagerly[T](coroutine: Coroutine[Any, Any, T]) -> T | Deferred[T]:
    """Run a coroutine until it first suspends. Return its result if it finished, or else a Deferred for the result.

    An exception that is raised before the first suspension propagates to the caller. Cancelling the Deferred cancels
    whatever the coroutine is awaiting, so that ``CancelledError`` is raised inside the coroutine.
    """
    try:
        awaited = coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    rest: Any = _continue(coroutine, awaited)  # It acts as a coroutine, but has the type of a generator.
    return start_coroutine(rest)


def shield[T](coroutine: Coroutine[Any, Any, T], on_late_failure: Callable[[Failure], object]) -> Deferred[T]:
    """Start a coroutine, and return a Deferred for its result that can be cancelled without stopping it.

    If the coroutine fails after such a cancellation, the failure goes to ``on_late_failure``.
    """
    result: Deferred[T] = Deferred()

    def report(outcome: T | Failure) -> None:
        if not result.called:
            result.callback(outcome)
        elif isinstance(outcome, Failure):
            on_late_failure(outcome)

    start_coroutine(coroutine).addBoth(report)
    return result


def wait_for_deferred[T](deferred: Deferred[T]) -> Generator[Any, None, T]:
    """Do what ``Deferred.__await__`` does, but without a reference cycle if the Deferred holds a failure."""
    while not deferred.called or deferred.paused:
        yield deferred
    result: Any = deferred.result
    if not isinstance(result, Failure):
        return result  # type: ignore[no-any-return]  # ``cast`` would cost a call.

    try:
        return (yield from deferred)  # This marks the failure as handled, and raises it.
    except BaseException as error:
        # The frames in the traceback, both Twisted's and this one, must not lead back to the error.
        error.with_traceback(result.tb)
        del deferred, result
        raise


class AcyclicDeferred[T](Deferred[T]):
    """A Deferred whose failure leaves no reference cycle when a coroutine awaits it."""

    __await__ = wait_for_deferred


def start_coroutine[T](coroutine: Coroutine[Any, Any, T]) -> Deferred[T]:
    """Do what ``Deferred.fromCoroutine`` does, but without a reference cycle if the coroutine fails."""
    return Deferred.fromCoroutine(coroutine).addErrback(drop_driving_frames)


def drop_driving_frames(failure: Failure) -> Failure:
    """Remove the frames that only drove a coroutine from a failure's traceback, and return the failure.

    Those frames refer to the failure, so the coroutine's variables would otherwise wait for a full collection.
    """
    if failure.tb is None or failure.value is None:
        return failure
    failure.tb = traceback = _skip_driving_frames(failure.tb)
    failure.value.with_traceback(traceback)
    while traceback is not None:
        traceback.tb_next = _skip_driving_frames(traceback.tb_next)
        traceback = traceback.tb_next
    return failure


def _skip_driving_frames(traceback: TracebackType | None) -> TracebackType | None:
    while traceback is not None and traceback.tb_frame.f_globals.get("__name__") in _DRIVING_MODULES:
        traceback = traceback.tb_next
    return traceback


@generator_coroutine
def _continue[T](coroutine: Coroutine[Any, Any, T], awaited: Any) -> Generator[Any, Any, T]:
    """Continue running a coroutine that has suspended once. ``awaited`` is the value that it yielded then."""
    while True:
        try:
            try:
                value = yield awaited
            except GeneratorExit:
                coroutine.close()
                raise
            except BaseException as error:  # noqa: BLE001 - every exception is thrown into the coroutine
                awaited = coroutine.throw(error)
            else:
                awaited = coroutine.send(value)
        except StopIteration as stop:
            result: T = stop.value
            return result


def unwrap_first_error(failure: Failure) -> Failure:
    """Return the failure that made ``gatherResults`` fail, so that a caller sees a cancellation or an error as such."""
    assert isinstance(failure.value, FirstError)
    return failure.value.subFailure


def error_as_result(failure: Failure) -> RelayError:
    """Make a ``RelayError`` the result of a Deferred, when added as an errback. Any other failure propagates."""
    failure.trap(RelayError)
    assert isinstance(failure.value, RelayError)
    return failure.value


def defer_outcome(start: Callable[[Callable[..., None]], object]) -> Deferred[Any]:
    """Call ``start`` with a callback, and return the outcome that the callback receives as a Deferred.

    The outcome is a result, which is None if it is omitted, or a ``RelayError``, with which the Deferred fails.
    """
    deferred: Deferred[Any] = AcyclicDeferred()

    def done(outcome: object = None) -> None:
        if isinstance(outcome, RelayError):
            deferred.errback(outcome)
        else:
            deferred.callback(outcome)

    start(done)
    return deferred


def as_deferred(function: Callable[[Callable[[Any, RelayError | None], object]], object]) -> Deferred[Any]:
    """Call ``function`` with a ``done(result, error)`` callback, and return the outcome as a Deferred."""
    deferred: Deferred[Any] = Deferred()

    def done(result: Any, error: RelayError | None) -> None:
        if deferred.called:
            return  # cancelled: the caller has gone
        if error is None:
            deferred.callback(result)
        else:
            deferred.errback(error)

    function(done)
    return deferred


async def await_then_call[T](awaitable: Awaitable[T], cleanup: Callable[[], object]) -> T:
    """Wait for ``awaitable``, and call ``cleanup`` however that ends. Compiled modules must not await by themselves."""
    try:
        return await awaitable
    finally:
        cleanup()
