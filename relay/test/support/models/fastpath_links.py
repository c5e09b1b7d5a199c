"""Puts one side of ``Twins`` into an in-memory cluster."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from unittest import mock

from relay.core.fastpath import route_cache
from relay.internode import codec
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.models.fastpath_twins import Side


class Linked:
    """One side of ``Twins``, running as node 1 of three. The user ``eve`` is connected to node 2.

    Attributes:
        left: The frames that node 1 has sent on its links, each with its destination.
        told: The number of other nodes' messages that took the Python path.
    """

    def __init__(self, side: Side, lane: bool) -> None:
        with mock.patch.object(route_cache, "COMPILED", lane):
            self.cluster = MessageCluster(3, made=[side.core], queue_bytes_max=4000)
        for exchange in self.cluster.messages.values():
            exchange.requests._pending._last_number = 0  # It is random, and both sides must send the same frames.
        self.exchange = self.cluster.messages[1]
        self.eve = self.cluster.connect(2, "eve")
        self.left: list[tuple[int, bytes]] = []
        self.told = 0
        transport = self.cluster.transports[1]
        send = transport.send

        def sent(node: int, lane: int, frame: bytes) -> bool:
            self.left.append((node, frame))
            return send(node, lane, frame)

        def counted(handle: Callable[..., object], *args: object) -> object:
            self.told += 1
            return handle(*args)

        vars(transport)["send"] = sent
        table = self.exchange.inbound._handlers
        for op in (codec.EVENT, codec.TARGETED, codec.PULL, codec.REPLY):
            table[op] = partial(counted, table[op])

    def state(self) -> object:
        """Return the frames sent since the last call, and the state of the links."""
        left, self.left = self.left, []
        delivery, calls = self.exchange.remote_nodes, self.exchange.remote_nodes.calls
        return (
            left,
            self.exchange.inbound.failed,
            dict(delivery.providers.in_flight),
            len(delivery.queries),
            [(number, each.node, each.load) for number, each in calls._outgoing.items()],
            [(each.sent, each.dropped, list(calls.link_to(each).incoming)) for each in self.exchange.peers.all],
        )
