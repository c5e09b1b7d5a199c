"""The admin operation that profiles a running process with ``cProfile``.

A profile has the names, files and timings of functions, and none of their data.
"""

from __future__ import annotations

import cProfile
import gzip
import marshal
import sys
from collections.abc import Callable
from contextlib import suppress
from threading import get_ident
from typing import TYPE_CHECKING

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema.profiles import PROFILE, ProcessProfile, ProfilesTaken, TakeProfile
from relay.errors import BadBody, Conflict

if TYPE_CHECKING:
    from twisted.internet.interfaces import IReactorTime


class ProfileOperations:
    """Handles ``node.profile`` in the process of worker number ``worker``, for one request at a time."""

    def __init__(self, dispatcher: AdminDispatcher, clock: IReactorTime, worker: int) -> None:
        self._clock = clock
        self._worker = worker
        self._wait: Deferred[None] | None = None
        dispatcher.register(PROFILE, self._profile)

    def finish(self) -> None:
        """End the running profile early, if there is one. Its caller gets what has been recorded."""
        if self._wait is not None:
            self._wait.cancel()

    async def _profile(self, request: TakeProfile, caller: Caller) -> ProfilesTaken:
        caller.require_node_wide()
        if request.node == "all":
            raise BadBody("node: profiling slows a node down, so it applies to one node at a time")
        if self._wait is not None:
            raise Conflict("this node is being profiled already; try again when that has finished", temporary=True)

        profiler = _start_profiler()
        started_s = self._clock.seconds()
        self._wait = deferLater(self._clock, request.seconds)
        try:
            with suppress(CancelledError):
                await self._wait
        finally:
            self._wait = None
            profiler.create_stats()  # This also stops the profiler.

        data = gzip.compress(marshal.dumps(profiler.stats), compresslevel=1)  # as in ``dump_stats``, but without a file
        seconds = round(self._clock.seconds() - started_s, 3)
        return ProfilesTaken(profiles=(ProcessProfile(worker=self._worker, seconds=seconds, data=data),))


def _start_profiler() -> cProfile.Profile:
    """Profile the reactor's thread from now on. Raise ``Conflict`` if another tool does, such as ``twistd -p``."""
    in_use = Conflict("another profiler is active in this process; stop that first")
    if sys.getprofile() is not None:
        raise in_use
    profiler = cProfile.Profile()
    try:
        profiler.enable()
    except ValueError:  # ``getprofile`` does not show cProfile.
        raise in_use from None
    _limit_to_this_thread(profiler)
    return profiler


def _limit_to_this_thread(profiler: cProfile.Profile) -> None:
    """Keep the events of other threads from a profiler that has just been enabled.

    cProfile listens to ``sys.monitoring``, which reports the calls of all threads. It keeps only one stack for them, so
    an idle thread would be given the time that the reactor's thread has used.
    """
    monitoring = sys.monitoring
    tool = monitoring.PROFILER_ID
    events = monitoring.get_events(tool)
    monitoring.set_events(tool, monitoring.events.NO_EVENTS)
    for event in filter(None, vars(monitoring.events).values()):
        callback = monitoring.register_callback(tool, event, None)
        if callback is not None:
            monitoring.register_callback(tool, event, _in_this_thread_only(callback))
    profiler.clear()  # Another thread may have run since it was enabled.
    monitoring.set_events(tool, events)


def _in_this_thread_only(callback: Callable[..., object]) -> Callable[..., None]:
    thread = get_ident()

    def filtered(*args: object) -> None:
        if get_ident() == thread:
            callback(*args)

    return filtered
