"""Nodes are asked again who is in a channel that is watched here, and the watchers are told what differs.

    a node is back ────────────────────────────────┐
    it has not answered a watcher's list in time ──┼─▶ asked, without a deadline ─▶ ``RemotePresence.compare``
    it has not heard in time that somebody watches ┘

A link delivers the answer or is lost, and a node that is back is asked anew. One question for each node and channel is
under way; what is wanted meanwhile is asked once behind it.
"""

from __future__ import annotations

from functools import partial

from relay.cluster.routing.codec import ASK, numbered_record
from relay.cluster.routing.peers import PeerNodes
from relay.cluster.routing.queries import PendingQueries, PendingQuery
from relay.cluster.routing.remote_presence import Name, RemotePresence
from relay.wire import internode


class PresenceResync:
    """One per node. Nodes are bits."""

    def __init__(self, neighbours: PeerNodes, queries: PendingQueries, mirror: RemotePresence) -> None:
        self._neighbours = neighbours
        self._queries = queries
        self._mirror = mirror
        self._open: dict[int, dict[Name, bool]] = {}
        """By node what it is asked about, with whether to ask again."""

    def waits_for(self, node: int) -> bool:
        """Whether members on ``node`` may be unknown here."""
        return node in self._open

    def begin(self, nodes: int, realm: str, name: str) -> None:
        """Ask those of ``nodes`` that are used."""
        neighbours = self._neighbours
        for each in neighbours.of(nodes & neighbours.usable) if self._mirror.watches(realm, name) else ():
            bit = each.known.bit
            names = self._open.setdefault(bit, {})
            again = names[realm, name] = (realm, name) in names
            if not again:
                number = self._queries.next_number()
                self._queries.begin(number, bit, partial(self._answered, bit, realm, name), expires=False)
                asked = internode.PresenceQuery(internode.MEMBERS, realm, name, neighbours.options.members_max)
                neighbours.post.send(each, numbered_record(ASK, number, asked))

    def unheard(self, version: int, realm: str, name: str) -> None:
        """Ask the nodes that do not know ``version`` of this one: they may not have said who has joined."""
        self.begin(sum(each.known.bit for each in self._neighbours.all if each.heard < version), realm, name)

    def _answered(self, bit: int, realm: str, name: str, found: PendingQuery) -> None:
        again = self._open[bit].pop((realm, name))
        if not self._open[bit]:
            del self._open[bit]
        if bit in found.answers:
            self._mirror.compare(bit, realm, name, found.answers[bit])
        if again:
            self.begin(bit, realm, name)
