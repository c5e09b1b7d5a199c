"""Tells whether a message that is not stored can reach the clients of all other processes.

A peer that crashes cannot be told from one that goes on serving its clients behind a partition. A lost peer therefore
counts as unreachable for ``forget_s``, unless it announced that it was stopping. That time does not run while the fault
is known to lie elsewhere, as during an outage of Redis.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from relay import errors
from relay.core.internode.interfaces import PeerRequests
from relay.core.internode.round_trips import PING, SharedRequest, round_trip
from relay.internode.exchange import MessageExchange
from relay.util.coroutines import defer_outcome
from relay.util.node_ids import NodeId

DEPARTURE: Final = "gaps.departure"
REJOIN_S: Final = 3.0
"""How long a process that was cut off waits for peers that it has never met."""


class PeerReachability:
    """Implements ``Reachability``.

    Args:
        is_cut_off: Returns whether this process has lost the server or the majority through which it knows its peers.
        on_departure: Is called with each peer that announces that it is stopping.
    """

    def __init__(
        self,
        exchange: MessageExchange,
        requests: PeerRequests,
        clock: IReactorTime,
        is_cut_off: Callable[[], bool],
        on_departure: Callable[[NodeId], object],
    ) -> None:
        self._peers = exchange.peers
        self._remote_nodes = exchange.remote_nodes
        self._requests = requests
        self._clock = clock
        self.is_cut_off = is_cut_off
        self._on_departure = on_departure
        self._cut_off_at = -math.inf
        self._forget_at_by_node: dict[NodeId, float] = {}
        self._departing: set[NodeId] = set()
        self._loss_count = 0
        self.reunion_count = 0
        self._ping_all: SharedRequest[bool] = SharedRequest(partial(clock.callLater, 0), self._send_pings)
        exchange.add_peer_callbacks(self._peer_lost, self._peer_ready)
        requests.register(DEPARTURE, NodeId, self._peer_departing)

    def poll(self) -> None:
        """Forget the peers that have been lost for long enough. Call this about once a second."""
        now = self._clock.seconds()
        is_cut_off = self._remote_nodes.startup.is_finished and self.is_cut_off()
        if is_cut_off:
            self._cut_off_at = now

        for node, forget_at in list(self._forget_at_by_node.items()):
            if is_cut_off or (self._remote_nodes.is_partitioned() and node in self._peers.by_node):
                self._forget_at_by_node[node] = now + self._peers.options.forget_s
            elif now >= forget_at:
                del self._forget_at_by_node[node]

    def count_unreachable(self) -> int:
        """Return how many processes may have clients that a message would miss. It is at least 1 if that is unknown."""
        is_rejoining = not self._peers.usable_mask and self._clock.seconds() < self._cut_off_at + REJOIN_S
        return len(self._forget_at_by_node) or int(is_rejoining or self.is_cut_off())

    def require_all(self) -> int:
        """Raise ``Unavailable`` unless a message can reach all processes now. Return a mark for ``confirm``."""
        if self.count_unreachable():
            raise errors.Unavailable("some nodes are unreachable; check the links between the nodes")
        if self._remote_nodes.is_congested(self._peers.usable_mask):
            raise errors.Unavailable("the link to another node is congested (messages.queue_bytes_max)")
        return self._loss_count

    async def confirm(self, mark: int) -> None:
        """Wait until all messages since ``mark`` have arrived. Raise ``Unavailable`` if some may have been lost."""
        # A link loses no message without losing all later ones. A peer that is silent for long enough is lost.
        while self._loss_count == mark and not self.count_unreachable():
            have_all_answered = await defer_outcome(self._ping_all)
            if have_all_answered and self._loss_count == mark:
                return
        raise errors.Unavailable("a node became unreachable, and may have missed the message", outcome="unknown")

    def announce_departure(self) -> Deferred[None]:
        """Tell the peers that this process is stopping, and has no more clients."""
        responses = self._requests.call_each(self._requests.peers(), DEPARTURE, self._requests.node, None)
        return responses.addCallback(lambda _: None)

    def _send_pings(self, done: Callable[[bool], object]) -> None:
        round_trip(self._requests, PING).addCallback(done)

    def _peer_departing(self, node: NodeId) -> None:
        self._departing.add(node)
        self._on_departure(node)

    def _peer_lost(self, node: NodeId) -> None:
        if node in self._departing:
            self._departing.remove(node)
            return
        self._loss_count += 1
        self._forget_at_by_node[node] = self._clock.seconds() + self._peers.options.forget_s

    def _peer_ready(self, node: NodeId) -> None:
        if self._loss_count:
            self.reunion_count += 1
        self._departing.discard(node)
        self._forget_at_by_node.pop(node, None)
