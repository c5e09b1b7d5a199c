"""Admin operations that drain a node by sending its clients to other nodes, and report the progress."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Final

from twisted.internet.task import deferLater

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema import drain as schema
from relay.admin.schema.drain import CancelDrain, DrainShown, ShowDrain, StartDrain

if TYPE_CHECKING:
    from relay.core.sessions.admission import ConnectionAdmission

FOLLOW_S: Final = 1.0
"""The interval between progress reports."""


class DrainOperations:
    """Handles the ``drain.*`` operations."""

    def __init__(self, dispatcher: AdminDispatcher, admission: ConnectionAdmission) -> None:
        self._hub = admission.hub
        self._sessions = admission.sessions
        self._drain = admission.draining
        self._dispatcher = dispatcher
        dispatcher.register(schema.START_DRAIN, self._start)
        dispatcher.register(schema.SHOW_DRAIN, self._show)
        dispatcher.register(schema.CANCEL_DRAIN, self._cancel)
        dispatcher.register_stream(schema.FOLLOW_DRAIN, self._follow)

    def _start(self, request: StartDrain, caller: Caller) -> DrainShown:
        caller.require_node_wide()
        self._drain.start(request.over_s, request.to)
        return self._describe()

    def _cancel(self, request: CancelDrain, caller: Caller) -> DrainShown:
        caller.require_node_wide()
        self._drain.cancel()
        return self._describe()

    def _show(self, request: ShowDrain, caller: Caller) -> DrainShown:
        caller.require_node_wide()
        return self._describe()

    async def _follow(self, request: ShowDrain, caller: Caller) -> AsyncGenerator[DrainShown]:
        caller.require_node_wide()
        while True:
            status = await self._dispatcher.execute(schema.SHOW_DRAIN, request, caller)
            yield status
            if status.state != "draining":
                return
            await deferLater(self._hub.clock, FOLLOW_S)

    def _describe(self) -> DrainShown:
        drain = self._drain
        if not drain.is_active:
            return DrainShown(state="open")
        left = drain.remaining_count
        return DrainShown(
            state="draining" if left else "drained",
            total=drain.total,
            left=left,
            started_at_ms=int(drain.began_at * 1000),
            until_at_ms=int(drain.ends_at * 1000),
            waiting=self._sessions.detached_count,
        )
