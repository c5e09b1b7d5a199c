"""Lets blocking code, such as a command or a node that is starting, wait for a coroutine that needs a reactor."""

from __future__ import annotations

import select
from collections.abc import Callable, Coroutine
from typing import Any, Final, cast

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from relay.errors import Unavailable
from relay.util.reactor_interface import IReactor
from relay.util.threads import SHARED_POOLS

TIMER_RESOLUTION_S: Final = 0.01


def run_with_reactor[T](main: Callable[[IReactor], Coroutine[Any, Any, T]]) -> T:
    """Run the global reactor until ``main(reactor)`` has finished, and return its result.

    A process can do this only once. Raises ``Unavailable`` if a signal stops the reactor first.
    """
    from twisted.internet import reactor as global_reactor

    reactor = cast(IReactor, global_reactor)
    return _run(main, reactor, reactor.run)


def run_on_private_reactor[T](main: Callable[[IReactor], Coroutine[Any, Any, T]]) -> T:
    """Run a new reactor until ``main(reactor)`` has finished, and return its result.

    This works whether or not the global reactor is installed or running. ``main`` must limit its own duration. The
    connections and ports that it leaves open are closed.
    """
    reactor = _create_reactor()

    def run() -> None:  # ``reactor.run`` would log "Main loop terminated.", as if the process were ending.
        reactor.startRunning(installSignalHandlers=False)
        while reactor.running:
            reactor.iterate(TIMER_RESOLUTION_S)

    try:
        return _run(main, reactor, run)
    finally:
        reactor.waker.connectionLost(None)  # Twisted expects a reactor to last as long as its process.
        for pool in SHARED_POOLS:
            pool.end_threads()  # They would not survive the fork with which twistd becomes a daemon.


def _create_reactor() -> Any:
    if hasattr(select, "poll"):  # Unlike ``select``, it works in a process that has many files open.
        from twisted.internet.pollreactor import PollReactor

        return PollReactor()

    from twisted.internet.selectreactor import SelectReactor

    return SelectReactor()


def _run[T](main: Callable[[IReactor], Coroutine[Any, Any, T]], reactor: IReactor, run: Callable[[], object]) -> T:
    outcome: T | Failure = Failure(Unavailable("it was interrupted"))

    def finished(result: T | Failure) -> None:
        nonlocal outcome
        outcome = result
        reactor.stop()

    coroutine = main(reactor)
    reactor.callWhenRunning(lambda: Deferred.fromCoroutine(coroutine).addBoth(finished))
    run()
    if isinstance(outcome, Failure):
        outcome.raiseException()
    return outcome
