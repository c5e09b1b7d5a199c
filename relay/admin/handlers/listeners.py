"""Admin operations that list, start and stop listeners."""

from __future__ import annotations

from collections.abc import Awaitable, Iterable
from typing import Protocol

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers.bodies import floats_to_ints
from relay.admin.schema import listeners as schema
from relay.admin.schema.listeners import ListenersShown, ListenerState, ListListeners, StartListener, StopListener


class ListenerBackend(Protocol):
    """Controls the node's listeners. Its methods raise ``RelayError`` on failure."""

    def states(self) -> Iterable[ListenerState]:
        """Return the state of every listener."""

    def start(self, name: str, settings: object) -> ListenerState:
        """Restart a stopped listener, or start a new one if ``settings`` is not None."""

    def stop(self, name: str, over_s: float) -> Awaitable[ListenerState]:
        """Stop a listener, and ask its clients to disconnect over the next ``over_s`` seconds."""


class ListenerOperations:
    """Handles the ``listener.*`` operations."""

    def __init__(self, dispatcher: AdminDispatcher, listeners: ListenerBackend) -> None:
        self._listeners = listeners
        dispatcher.register(schema.LIST_LISTENERS, self._list)
        dispatcher.register(schema.START_LISTENER, self._start)
        dispatcher.register(schema.STOP_LISTENER, self._stop)

    def _list(self, request: ListListeners, caller: Caller) -> ListenersShown:
        caller.require_node_wide()
        return ListenersShown(listeners=tuple(self._listeners.states()))

    def _start(self, request: StartListener, caller: Caller) -> ListenerState:
        caller.require_node_wide()
        return self._listeners.start(request.listener, floats_to_ints(request.settings))

    async def _stop(self, request: StopListener, caller: Caller) -> ListenerState:
        caller.require_node_wide()
        return await self._listeners.stop(request.listener, request.over_s)
