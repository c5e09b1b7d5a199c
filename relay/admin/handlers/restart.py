"""The admin operation that restarts a node."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema import node as schema
from relay.admin.schema.node import NodeRestarting, RestartNode
from relay.errors import BadBody, ConfigError, Unsupported


class RestartOperation:
    """Handles ``node.restart``. ``restart`` returns once the restart has begun, and is None in a secondary worker."""

    def __init__(self, dispatcher: AdminDispatcher, restart: Callable[[], Awaitable[None]] | None) -> None:
        self._begin_restart = restart
        dispatcher.register(schema.RESTART, self._restart)

    async def _restart(self, request: RestartNode, caller: Caller) -> NodeRestarting:
        caller.require_node_wide()
        if self._begin_restart is None:
            raise Unsupported("only the first worker can restart the node")
        try:
            await self._begin_restart()
        except ConfigError as error:
            raise BadBody(f"the node keeps running, and does not restart: {error}") from None  # as for node.reload
        return NodeRestarting(pid=os.getpid())
