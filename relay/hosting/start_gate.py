"""Holds the handlers and hooks of a plugin with ``@use_asyncio`` until its ``start`` has finished.

The node's listeners do not wait for ``start``, so without this a handler could run before what it needs exists.

Ticks are skipped meanwhile. The calls and pushes that wait count as running handlers.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any, Final

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.interfaces import IReactorTime

from relay.errors import Unavailable
from relay.hosting.asyncio_choice import uses_asyncio

HOLD_S_MAX: Final = 10.0


class StartGate:
    """Opens when one plugin has started. Those who wait for it limit their own number."""

    def __init__(self, plugin_name: str, clock: IReactorTime) -> None:
        self.is_open = False
        self._plugin_name = plugin_name
        self._clock = clock
        self._is_abandoned = False
        self._waiters: dict[Deferred[None], None] = {}  # An ordered set.

    def wait(self, *, may_time_out: bool = True) -> Deferred[None]:
        """Return a Deferred that fires when the gate opens, or fails with ``Unavailable``.

        Args:
            may_time_out: Whether to fail after ``HOLD_S_MAX``. Pass False if no client would receive that failure.
        """
        if self.is_open:
            return succeed(None)
        if self._is_abandoned:
            return fail(self.error())

        waiter: Deferred[None] = Deferred(self._waiters.pop)
        self._waiters[waiter] = None
        if may_time_out:
            waiter.addTimeout(HOLD_S_MAX, self._clock, self._time_out)
        return waiter

    def open(self) -> None:
        """Release the waiters, in their order."""
        self.is_open = not self._is_abandoned
        for waiter in list(self._waiters):
            if waiter in self._waiters:  # An earlier one may have cancelled it.
                del self._waiters[waiter]
                waiter.callback(None)

    def abandon(self) -> None:
        """Fail all present and future waiters, unless the gate is open. The node is stopping."""
        self._is_abandoned = not self.is_open
        while self._waiters:
            waiter, _ = self._waiters.popitem()
            waiter.errback(self.error())

    def error(self) -> Unavailable:
        """Return the error for a request that could not wait any longer."""
        return Unavailable(f"the plugin {self._plugin_name} has not started yet; try again", outcome="not_done")

    def _time_out(self, _result: object, _timeout_s: float) -> None:
        raise self.error()


StartGates = Mapping[int, StartGate]
"""Gates by the ``id()`` of their plugin, which need not be hashable."""
NO_GATES: Final[StartGates] = MappingProxyType({})


def create_start_gates(plugins: Iterable[Any], clock: IReactorTime) -> StartGates:
    """Return a closed gate for each plugin that has both ``@use_asyncio`` and a ``start``."""
    return {
        id(plugin): StartGate(plugin.name, clock)
        for plugin in plugins
        if uses_asyncio(type(plugin)) and getattr(plugin, "start", None) is not None
    }
