"""Resynchronizes remote presence when join or leave events may have been missed.

A *watcher* is a local client that wants to know who joins and leaves a channel. This node asks a peer again for the
members of a watched channel in three cases. The peer may have returned after being lost. It may have been too slow to
answer a watcher's request for the member list. Or it may have been too slow to acknowledge that the channel is watched.
``RemotePresence.reconcile_members`` then reports any differences to the watchers.

These queries have no deadline. If the link is lost before the response arrives, the peer is queried again when it
returns. At most one query per node and channel is in flight. If further resynchronizations are requested during that
time, a single follow-up query serves them all.
"""

from __future__ import annotations

from functools import partial

from relay.internode.codec import ASK, numbered_record
from relay.internode.peers import PeerNodes
from relay.internode.queries import PendingQueries, PendingQuery
from relay.internode.remote_presence import ChannelKey, RemotePresence
from relay.util.node_ids import NodeMask
from relay.wire import internode


class PresenceResync:
    """Tracks the resynchronization queries in flight. Each node is identified by a one-bit mask."""

    def __init__(self, peers: PeerNodes, queries: PendingQueries, presence: RemotePresence) -> None:
        self._peers = peers
        self._queries = queries
        self._presence = presence
        self._in_flight: dict[int, dict[ChannelKey, bool]] = {}
        """For each node, the channels being queried and whether each needs a follow-up query."""

    def is_waiting_for(self, node: NodeMask) -> bool:
        """Return whether a query to ``node`` is pending.

        While one is, some of that node's members may be unknown here.
        """
        return node in self._in_flight

    def is_waiting_for_channel(self, realm: str, name: str) -> bool:
        """Return whether a query about the channel is pending."""
        return any((realm, name) in channels for channels in self._in_flight.values())

    def resync_channel(self, node_mask: NodeMask, realm: str, name: str) -> None:
        """Ask the reachable nodes in ``node_mask`` for a channel's members, if a local client watches it."""
        if not self._presence.is_watched(realm, name):
            return

        peers = self._peers
        for peer in peers.in_mask(node_mask & peers.usable_mask):
            bit = peer.interest.bit
            needs_follow_up = self._in_flight.setdefault(bit, {})
            is_in_flight = (realm, name) in needs_follow_up
            needs_follow_up[realm, name] = is_in_flight
            if not is_in_flight:
                number = self._queries.next_number()
                self._queries.begin(number, bit, partial(self._answered, bit, realm, name), expires=False)
                query = internode.PresenceQuery(internode.MEMBERS, realm, name, peers.options.members_max)
                peers.batcher.send(peer, numbered_record(ASK, number, query))

    def query_unacked(self, version: int, realm: str, name: str) -> None:
        """Query the nodes that have not yet acknowledged a watch, because they may not have reported joins.

        ``version`` is the number of the announcement in which this node told them about the watch.
        """
        unacked_mask = sum(peer.interest.bit for peer in self._peers.all if peer.acked_version < version)
        self.resync_channel(unacked_mask, realm, name)

    def _answered(self, bit: NodeMask, realm: str, name: str, query: PendingQuery) -> None:
        needs_follow_up = self._in_flight[bit].pop((realm, name))
        if not self._in_flight[bit]:
            del self._in_flight[bit]
        if bit in query.answers:
            self._presence.reconcile_members(bit, realm, name, query.answers[bit])
        if needs_follow_up:
            self.resync_channel(bit, realm, name)
