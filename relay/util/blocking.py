"""Lets a command of the command line wait for a coroutine that needs the reactor."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, TypeVar, cast

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from relay.errors import Unavailable
from relay.util.reactor_interface import IReactor

T = TypeVar("T")


def run_with_reactor(main: Callable[[IReactor], Coroutine[Any, Any, T]]) -> T:
    """Run the global reactor until ``main(reactor)`` has finished, and return its result.

    A process can do this only once. Raises ``Unavailable`` if a signal stops the reactor first.
    """
    from twisted.internet import reactor as global_reactor

    reactor = cast(IReactor, global_reactor)
    outcome: T | Failure = Failure(Unavailable("it was interrupted"))

    def finished(result: T | Failure) -> None:
        nonlocal outcome
        outcome = result
        reactor.stop()

    coroutine = main(reactor)
    reactor.callWhenRunning(lambda: Deferred.fromCoroutine(coroutine).addBoth(finished))
    reactor.run()
    if isinstance(outcome, Failure):
        outcome.raiseException()
    return outcome
