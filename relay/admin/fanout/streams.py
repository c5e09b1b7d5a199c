"""An operation that goes on, on all other nodes: begun on each as soon as it is there, and again after a loss."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from relay.admin.fanout.remote_requests import follow, question
from relay.admin.schema.base import Operation, Request
from relay.errors import NotFound, RelayError
from relay.wire.internode import ERRANDS, NodeInfo

if TYPE_CHECKING:
    from relay.admin.dispatcher import Caller
    from relay.admin.fanout.coordinator import FanoutCoordinator
    from relay.core.hub import Hub
    from relay.util.timer_wheel import TimerCall

LOOK_S: Final = 1.0


class FanoutStream:
    """``heard(node, reply)`` gets each reply, packed, with the node's number. ``missing``: nodes that give it none."""

    def __init__(
        self,
        hub: Hub,
        everywhere: FanoutCoordinator,
        operation: Operation[Any, Any],
        request: Request,
        caller: Caller,
        heard: Callable[[int, bytes], object],
    ) -> None:
        self._hub = hub
        self._everywhere = everywhere
        self._operation = operation
        self._request = request
        self._message = question(operation, request, caller)
        self._heard = heard
        self._running: dict[int, Callable[[], None]] = {}
        self._failed: set[int] = set()
        """Nodes that have refused, or say what this version cannot read."""
        self._call: TimerCall | None = None
        self.missing: tuple[str, ...] = ()

    def look(self) -> None:
        """Begin where it does not run. Raises ``NotFound``, the first time."""
        nodes, missing = dict[int, NodeInfo | None](), list[str]()
        try:
            _, nodes = self._everywhere.chosen(self._operation, self._request)
        except NotFound:
            if self._call is None:
                raise
            missing.append(getattr(self._request, "node", ""))  # it was there, and may come back
        for node, other in nodes.items():
            if other is None:
                continue
            heard = node not in self._failed
            if node not in self._running:
                if other.bit and ERRANDS in other.knows:
                    self._begin(node, other.bit)
                else:
                    heard = False
            if not heard:
                missing.append(str(node))
        self.missing = tuple(missing)
        self._call = self._hub.wheel.after(LOOK_S, self.look)

    def _begin(self, node: int, bit: int) -> None:
        self._failed.discard(node)
        heard, ended = partial(self._take, node), partial(self._ended, node)
        self._running[node] = follow(self._hub, bit, self._message, heard, ended)

    def _take(self, node: int, reply: bytes) -> None:
        try:
            self._heard(node, reply)
        except msgspec.MsgspecError:
            self._failed.add(node)  # the link to it lives on

    def _ended(self, node: int, error: RelayError | None) -> None:
        self._running.pop(node, None)
        if error is not None:
            self._failed.add(node)

    def stop(self) -> None:
        """Hear no more."""
        if self._call is not None:
            self._call.cancel()
        running, self._running = self._running, {}
        for stop in running.values():
            stop()
