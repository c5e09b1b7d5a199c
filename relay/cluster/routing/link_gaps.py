"""Tracks when a node may have missed publications, for nodes that each keep their own copy of the histories.

Such a node numbers the publications itself, so its offsets have no gap where a publication is missing.
"""

from __future__ import annotations

from collections.abc import Callable

from relay.cluster.routing.exchange import MessageExchange
from relay.util.node_ids import NodeId


class LinkGaps:
    """Implements ``HistoryGaps``. A publication can be missed before start-up, and whenever a peer has no link."""

    def __init__(self, exchange: MessageExchange, wall: Callable[[], float]) -> None:
        self._peers = exchange.peers
        self._wall = wall
        self._complete_since_s = wall()
        exchange.add_peer_callbacks(self._link_changed, self._link_changed)

    def complete_since_ms(self) -> int:
        """Return the Unix time after which no publication is known to have been missed."""
        is_peer_missing = any(peer.was_unusable and not peer.is_expired for peer in self._peers.all)
        if is_peer_missing or self._peers.was_paused():
            self._complete_since_s = self._wall()
        return int(self._complete_since_s * 1000)

    def _link_changed(self, node: NodeId) -> None:
        self._complete_since_s = self._wall()
