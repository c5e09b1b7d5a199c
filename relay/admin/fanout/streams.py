"""Runs a streaming admin operation on all other nodes, including those that join or reconnect later."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from relay.admin.fanout.remote_requests import encode_request, start_remote_stream
from relay.admin.schema.base import Operation, Request
from relay.errors import NotFound, RelayError
from relay.util.node_ids import NodeId, NodeMask
from relay.wire.internode import NodeInfo

if TYPE_CHECKING:
    from relay.admin.dispatcher import Caller
    from relay.admin.fanout.coordinator import FanoutCoordinator
    from relay.core.hub import Hub
    from relay.util.timer_wheel import TimerCall

POLL_S: Final = 1.0


class FanoutStream:
    """Keeps a streaming operation running on the other nodes.

    Args:
        on_reply: Called with the node number and each encoded reply.

    Attributes:
        missing: The nodes that are not currently delivering replies.
    """

    def __init__(
        self,
        hub: Hub,
        coordinator: FanoutCoordinator,
        operation: Operation[Any, Any],
        request: Request,
        caller: Caller,
        on_reply: Callable[[NodeId, bytes], object],
    ) -> None:
        self._hub = hub
        self._coordinator = coordinator
        self._operation = operation
        self._request = request
        self._message = encode_request(operation, request, caller)
        self._on_reply = on_reply
        self._running: dict[NodeId, Callable[[], None]] = {}
        self._failed_nodes: set[NodeId] = set()
        """Nodes that rejected the request, or whose replies this version cannot decode."""
        self._poll_timer: TimerCall | None = None
        self.missing: tuple[str, ...] = ()

    def poll(self) -> None:
        """Start the stream on each node where it is not running, and schedule the next check.

        The first call raises ``NotFound`` if the request names an unknown node.
        """
        nodes: dict[NodeId, NodeInfo | None] = {}
        missing: list[str] = []
        try:
            _, nodes = self._coordinator.select_nodes(self._operation, self._request)
        except NotFound:
            if self._poll_timer is None:
                raise
            missing.append(getattr(self._request, "node", ""))  # The node has left, but may come back.

        for node, peer in nodes.items():
            if peer is None:
                continue
            is_responding = node not in self._failed_nodes
            if node not in self._running:
                if peer.bit:
                    self._start(node, peer.bit)
                else:
                    is_responding = False
            if not is_responding:
                missing.append(str(node))

        self.missing = tuple(missing)
        self._poll_timer = self._hub.wheel.call_later(POLL_S, self.poll)

    def _start(self, node: NodeId, node_mask: NodeMask) -> None:
        self._failed_nodes.discard(node)
        on_item = partial(self._on_item, node)
        on_end = partial(self._on_end, node)
        self._running[node] = start_remote_stream(self._hub, node_mask, self._message, on_item, on_end)

    def _on_item(self, node: NodeId, reply: bytes) -> None:
        try:
            self._on_reply(node, reply)
        except msgspec.MsgspecError:
            self._failed_nodes.add(node)  # Do not let the error close the link.

    def _on_end(self, node: NodeId, error: RelayError | None) -> None:
        self._running.pop(node, None)
        if error is not None:
            self._failed_nodes.add(node)

    def stop(self) -> None:
        """Stop the stream on all nodes."""
        if self._poll_timer is not None:
            self._poll_timer.cancel()

        running = self._running
        self._running = {}
        for stop in running.values():
            stop()
