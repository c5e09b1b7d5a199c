"""Takes a node's services through a stop, whatever has caused it.

    wind_down      all services at once: take no more jobs, cancel the singletons  ┐ concurrently
    drain          stop listening, move rooms, answer calls, close clients         ┘
    end_sessions   close the last clients, and let their session hooks and pushes finish
    hand_over      pass state on to the other nodes
    stopService    cancel what still runs, run the ``stop`` hooks, flush the stores

Except in ``wind_down``, the services take turns, in reverse order. A failed start, a fatal error and a second signal
skip to ``stopService``. ``relay.node.stop_deadline`` limits each step, and ``relay.node.process.ending`` then ends the
process, unless the node is embedded.

Each plugin whose ``start`` has run gets one call of ``stop``, and so does a plugin without a ``start``. One whose
``start`` has failed gets none, because it might save state that was never loaded. If a ``stop`` hook overruns, the
remaining ones are still called, and use the stores' time. A stop does not wait for an unfinished ``start`` once the
plugins have been starting for ``handlers.start_wait_s``.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from twisted.internet.defer import Deferred, gatherResults
from twisted.logger import Logger

from relay.node.stop_deadline import StopDeadline, StopStep
from relay.util.coroutines import APPLICATION_EXCEPTIONS

if TYPE_CHECKING:
    from relay.node.service import NodeService

log = Logger()


class StopSequence:
    """Calls the services' methods in order. One that fails or overruns does not hold up the others."""

    def __init__(self, services: Sequence[NodeService], deadline: StopDeadline) -> None:
        self._services = services
        self._deadline = deadline
        self._is_stopping_services = False

    async def drain(self) -> None:
        """Run the steps before ``stopService``."""
        deadline = self._deadline
        deadline.start()

        deadline.is_draining = True
        winding_down = gatherResults([_start(service, "wind_down") for service in reversed(self._services)])
        await self._take_turns("drain")
        deadline.is_draining = False
        await deadline.wait_for("", winding_down, math.inf)

        deadline.advance(StopStep.SESSION_HOOKS)
        await self._take_turns("end_sessions")
        deadline.advance(StopStep.CLEAN_UP)
        await self._take_turns("hand_over")

    async def _take_turns(self, method: str) -> None:
        for service in reversed(self._services):
            if self._is_stopping_services or self._deadline.is_hurried:
                return
            await self._deadline.wait_for("", _start(service, method), math.inf)

    async def stop_services(self) -> None:
        """Stop the services. If they are still draining, the remaining turns are skipped."""
        deadline = self._deadline
        deadline.start()
        deadline.is_draining = False
        deadline.advance(StopStep.CLEAN_UP)
        self._is_stopping_services = True

        for service in reversed(self._services):
            stopped = _start(service, "stopService")
            if service.is_always_awaited:
                await stopped
            else:
                await deadline.wait_for(f"the service {service.name}", stopped, math.inf)


def _start(service: NodeService, method: str) -> Deferred[None]:
    """Call a method of ``service``, and return a Deferred that fires when it has ended. A failure is logged."""

    async def call() -> None:
        try:
            waiting: Any = getattr(service, method)()
            if waiting is not None:
                await waiting
        except APPLICATION_EXCEPTIONS:
            log.failure("{method} of {name} failed", method=method, name=type(service).__name__)

    return Deferred.fromCoroutine(call())
