"""Runs a coroutine's first step at once: a Deferred is made only for one that really waits.

Most of the applications' coroutines never suspend. Running those as a plain call costs 0.3 µs instead of the 2 µs of
a Deferred.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Generator
from types import coroutine as generator_coroutine
from typing import TYPE_CHECKING, Any, Final, TypeVar

from twisted.internet.defer import Deferred

if TYPE_CHECKING:
    from relay.util.call_timing import CallTimer

T = TypeVar("T")

MISTAKES: Final = (Exception, SystemExit, KeyboardInterrupt, asyncio.CancelledError)
"""What an application's code may raise in a node that lives on: ``sys.exit()`` in a handler fails that call. It is all
there is but ``GeneratorExit``, which belongs to who closes a coroutine."""


def run(
    coroutine: Coroutine[Any, Any, T], operations: CallTimer | None = None, label: str = ""
) -> T | Deferred[T]:
    """The coroutine's result when it ended in its first step, else a Deferred for it.

    ``operations`` hears, under ``label``, how long each further step took. Raises what the first step raises.
    Cancelling the Deferred cancels what the coroutine waits for, so that ``CancelledError`` is raised there.
    """
    try:
        awaited = coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    return Deferred.fromCoroutine(_rest(coroutine, awaited, operations, label))


@generator_coroutine
def _rest(
    coroutine: Coroutine[Any, Any, T], awaited: Any, operations: CallTimer | None, label: str
) -> Generator[Any, Any, T]:
    """The coroutine from its second step on; ``awaited`` is what the first one ended with."""
    began: float | None = None
    while True:
        try:
            try:
                value = yield awaited
            except GeneratorExit:
                coroutine.close()
                raise
            except BaseException as error:  # noqa: BLE001 - every one of them belongs to the coroutine
                began = None if operations is None else operations.now()
                awaited = coroutine.throw(error)
            else:
                began = None if operations is None else operations.now()
                awaited = coroutine.send(value)
        except StopIteration as stop:
            result: T = stop.value
            return result
        finally:
            if operations is not None and began is not None:
                operations.spent(label, operations.now() - began)
                began = None
