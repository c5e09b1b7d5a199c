"""The admin operation that shows the state of the broker bridges."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from twisted.internet.interfaces import IReactorTime

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.pagination import name_filter, select_page
from relay.admin.schema._bridges import LIST_BRIDGES, BridgePage, BridgeShown, ListBridges


class BridgeOperations:
    """Handles ``bridge.list``. ``describe_routes`` returns the sources and sinks of this process."""

    def __init__(
        self, dispatcher: AdminDispatcher, clock: IReactorTime, describe_routes: Callable[[], Iterable[BridgeShown]]
    ) -> None:
        self._clock = clock
        self._describe_routes = describe_routes
        dispatcher.register(LIST_BRIDGES, self._list)

    async def _list(self, request: ListBridges, caller: Caller) -> BridgePage:
        visible = {route.bridge: route for route in self._describe_routes() if caller.realm in ("", route.realm)}
        matches = name_filter("", request.search)
        names, next_cursor = await select_page(self._clock, visible, matches, request.after, request.limit)
        return BridgePage(bridges=tuple(visible[name] for name in names), next=next_cursor)
