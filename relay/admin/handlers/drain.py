"""Admin operations that drain a node by sending its clients to other nodes, and report the progress."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Final

from twisted.internet.task import deferLater

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema import drain as table
from relay.admin.schema.drain import CancelDrain, DrainShown, ShowDrain, StartDrain

if TYPE_CHECKING:
    from relay.core.sessions.admission import ConnectionAdmission

FOLLOW_S: Final = 1.0
"""The interval between progress reports."""


class DrainOperations:
    """Handles the ``drain.*`` operations."""

    def __init__(self, desk: AdminDispatcher, gate: ConnectionAdmission) -> None:
        self._hub = gate.hub
        self._sessions = gate.sessions
        self._drain = gate.draining
        self._desk = desk
        desk.take(table.START_DRAIN, self._start)
        desk.take(table.SHOW_DRAIN, self._show)
        desk.take(table.CANCEL_DRAIN, self._cancel)
        desk.take_stream(table.FOLLOW_DRAIN, self._follow)

    def _start(self, wanted: StartDrain, caller: Caller) -> DrainShown:
        caller.check_of_node()
        self._drain.start(wanted.over_s, wanted.to)
        return self._shown()

    def _cancel(self, wanted: CancelDrain, caller: Caller) -> DrainShown:
        caller.check_of_node()
        self._drain.cancel()
        return self._shown()

    def _show(self, wanted: ShowDrain, caller: Caller) -> DrainShown:
        caller.check_of_node()
        return self._shown()

    async def _follow(self, wanted: ShowDrain, caller: Caller) -> AsyncGenerator[DrainShown, None]:
        caller.check_of_node()
        while True:
            shown = await self._desk.carry_out(table.SHOW_DRAIN, wanted, caller)
            yield shown
            if shown.state != "draining":
                return
            await deferLater(self._hub.clock, FOLLOW_S)

    def _shown(self) -> DrainShown:
        drain = self._drain
        if not drain.on:
            return DrainShown(state="open")
        left = drain.left
        return DrainShown(
            state="draining" if left else "drained", total=drain.total, left=left,
            started_at_ms=int(drain.began_at * 1000), until_at_ms=int(drain.ends_at * 1000),
            waiting=self._sessions.detached,
        )  # fmt: skip
