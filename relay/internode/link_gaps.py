"""Tracks when a node may have missed publications, for nodes that each keep their own copy of the histories.

Such a node numbers the publications itself, so its offsets have no gap where a publication is missing. It can miss
publications before it starts, when a peer drops them on a full link, and while a peer is unreachable. A crashed peer
cannot be told from one that goes on publishing behind a partition, so a peer is missing until it returns, unless it
announced that it was stopping.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import attrs
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.core.internode.interfaces import PeerRequests
from relay.internode.exchange import MessageExchange
from relay.util.node_ids import NodeId

log = Logger()

COUNT_DROPPED: Final = "gaps.count_dropped"
PUBLISHERS_MAX: Final = 4096


@attrs.define
class _Publisher:
    """A peer whose publications this node needs. ``dropped`` counts the messages that it is known to have dropped."""

    node_id: str
    dropped: int = 0


class LinkGaps:
    """Implements ``HistoryGaps``.

    ``node_id_of(prefix)`` returns the ID of the node with that session prefix. Unlike its number, it survives restarts.
    """

    def __init__(
        self,
        exchange: MessageExchange,
        requests: PeerRequests,
        wall: Callable[[], float],
        node_id_of: Callable[[str], str],
    ) -> None:
        self._peers = exchange.peers
        self._requests = requests
        self._wall = wall
        self._node_id_of = node_id_of
        self._complete_since_s = wall()
        self._publishers: dict[NodeId, _Publisher] = {}
        self._waiting_callbacks: list[Callable[[], object]] = []
        self._is_checking = False
        exchange.add_peer_callbacks(self._peer_lost, self._peer_ready)
        requests.register(COUNT_DROPPED, NodeId, lambda node: self._peers.by_node[node].dropped)

    def complete_since_ms(self) -> int:
        """Return the Unix time after which no publication is known to have been missed."""
        is_publisher_missing = bool(self._publishers.keys() - self._requests.peers())
        # This covers peers that are still linking, and those that were lost without announcing their departure.
        is_link_down = any(peer.was_unusable and not peer.is_expired for peer in self._peers.all)
        if is_publisher_missing or is_link_down or self._peers.was_paused():
            self._record_gap()
        return int(self._complete_since_s * 1000)

    def check_links(self, done: Callable[[], object]) -> None:
        """Call ``done`` when all earlier publications of the peers have either arrived or been recorded as a gap."""
        self._waiting_callbacks.append(done)
        if not self._is_checking:
            Deferred.fromCoroutine(self._check_until_idle())

    def peer_departing(self, node: NodeId) -> None:
        """Take note that a peer is stopping, and will publish nothing more."""
        self._record_gap()
        self._publishers.pop(node, None)

    async def _check_until_idle(self) -> None:
        """Send one round of requests at a time, which all the callers that were waiting at its start share."""
        self._is_checking = True
        while self._waiting_callbacks:
            callbacks = self._waiting_callbacks
            self._waiting_callbacks = []
            publishers = dict(self._publishers)
            responses = await self._requests.call_each(publishers, COUNT_DROPPED, self._requests.node, int)

            for publisher, response in zip(publishers.values(), responses, strict=True):
                if response != publisher.dropped:
                    self._record_gap()
                if isinstance(response, int):
                    publisher.dropped = response
            for callback in callbacks:
                with log.failuresHandled("a recovery could not start"):
                    callback()
        self._is_checking = False

    def _record_gap(self) -> None:
        self._complete_since_s = self._wall()

    def _peer_ready(self, node: NodeId) -> None:
        self._record_gap()
        info = self._peers.by_node[node].info
        if info is None or node in self._publishers or node not in self._requests.peers():
            return

        node_id = self._node_id_of(info.prefix)
        self._publishers = {number: other for number, other in self._publishers.items() if other.node_id != node_id}
        if len(self._publishers) < PUBLISHERS_MAX:  # Otherwise so many are missing that one more changes nothing.
            self._publishers[node] = _Publisher(node_id)

    def _peer_lost(self, node: NodeId) -> None:
        self._record_gap()
        if node in self._publishers:
            log.info(
                "node {node_id} is unreachable; per-node histories answer `recovered: false` until it returns or this "
                "node restarts",
                node_id=self._publishers[node].node_id,
            )
