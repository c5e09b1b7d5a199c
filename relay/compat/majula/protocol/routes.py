"""Link-state routing for a Majula network: tracks known links and finds the cheapest path to each node.

Every link has a version number, which the node that owns the link keeps incrementing. A node's heartbeats list all the
links that it knows.

- A link is considered alive while its version keeps rising. It is not enough that heartbeats still list the link,
  because Majula nodes keep passing a dead node's links to each other forever.

- A dead link is remembered for as long as any heartbeat lists it. Otherwise it would be mistaken for a new link.

- Information about a neighbour's links is accepted only from that neighbour. If the neighbour omits a link, the link is
  removed immediately. If it reports a lower version, the neighbour has restarted.

- When a distant node restarts, its version numbers start again from a low value. They are ignored for a while, because
  the old numbers were higher, so its links appear to be dead. A link is therefore also used if the link in the opposite
  direction is alive.

A distant link is forgotten after ``majula.idle_timeout_s`` without a newer report.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from heapq import heappop, heappush
from typing import Final

import msgspec

from relay.compat.majula.protocol.frames import Int64, is_valid_node_id

COST_MIN: Final = 1
"""The minimum link cost in nanoseconds. Positive costs ensure that each hop brings a message closer to its target."""
CHANNEL_CHARACTERS_MAX: Final = 255


class Edge(msgspec.Struct, gc=False):
    """One direction of a link, as listed in a heartbeat. ``cost`` is its round-trip time in nanoseconds."""

    source: str = ""
    target: str = ""
    cost: Int64 = 0
    version: Int64 = 0
    channel: str = msgspec.field(default="", name="Channel")
    updated: str = msgspec.field(default="", name="LastUpdateTime")


LinkSet = dict[str, dict[str, Edge] | None]


class _KnownLink(msgspec.Struct, gc=False):
    """A known link. ``updated_s`` is when its version last rose, and ``seen_s`` is when a heartbeat last listed it."""

    edge: Edge
    updated_s: float
    seen_s: float
    withdrawn: bool = False


class Routes:
    """The routing table of the node ``node_id``.

    ``neighbour_costs`` maps each neighbour to the cost of its link. Times are seconds on a monotonic clock.
    """

    def __init__(self, node_id: str, timeout_s: float, links_max: int) -> None:
        self.neighbour_costs: dict[str, int] = {}
        self.next_hops: dict[str, str] = {}
        """Maps each reachable node, nearest first, to the next hop. Updated by ``recompute``."""
        self._node_id = node_id
        self._timeout_s = timeout_s
        self._links_max = links_max
        self._links: dict[tuple[str, str], _KnownLink] = {}

    def merge(self, neighbour: str, links: LinkSet, now_s: float) -> bool:
        """Merge a neighbour's heartbeat. Return False if some links were ignored because the table is full."""
        is_complete = True
        for source, edges in links.items():
            if source == self._node_id or (source != neighbour and source in self.neighbour_costs):
                continue
            for target, edge in (edges or {}).items():
                if not (is_valid_node_id(source) and is_valid_node_id(target)):
                    continue
                edge.source = source
                edge.target = target
                edge.updated = ""
                edge.channel = edge.channel[:CHANNEL_CHARACTERS_MAX]
                if not self._merge_edge(edge, source == neighbour, now_s):
                    is_complete = False

        neighbour_edges = links.get(neighbour) or {}
        for (source, target), link in self._links.items():
            if source == neighbour:
                link.withdrawn = target not in neighbour_edges
        return is_complete

    def _merge_edge(self, edge: Edge, is_from_owner: bool, now_s: float) -> bool:
        """Record that a heartbeat lists ``edge``. Return False if it is new and the table is full."""
        link = self._links.get((edge.source, edge.target))
        if link is not None:
            has_restarted = is_from_owner and edge.version < link.edge.version
            if edge.version <= link.edge.version and not has_restarted:
                link.seen_s = now_s
                return True
        elif len(self._links) >= self._links_max:
            return False

        self._links[edge.source, edge.target] = _KnownLink(edge, updated_s=now_s, seen_s=now_s)
        return True

    def recompute(self, now_s: float) -> None:
        """Recompute ``next_hops`` with Dijkstra's algorithm."""
        self._links = {key: link for key, link in self._links.items() if now_s - link.seen_s <= self._timeout_s}

        outgoing: dict[str, list[Edge]] = {}
        for (source, target), link in self._links.items():
            reverse = self._links.get((target, source))
            if self._is_live(link, now_s) or (not link.withdrawn and self._is_live(reverse, now_s)):
                outgoing.setdefault(source, []).append(link.edge)

        hops: dict[str, str] = {}
        frontier = sorted((max(cost, COST_MIN), node, node) for node, cost in self.neighbour_costs.items())
        while frontier:
            cost, node, hop = heappop(frontier)
            if node not in hops and node != self._node_id:
                hops[node] = hop
                for edge in outgoing.get(node, ()):
                    heappush(frontier, (cost + max(edge.cost, COST_MIN), edge.target, hop))
        self.next_hops = hops

    def advertised_links(self, version: int, time: str, now_s: float) -> Mapping[str, Mapping[str, Edge]]:
        """Return the live links to list in a heartbeat.

        This node's own links are given the version ``version``. ``time`` is the current time in RFC 3339 format.

        A Majula node searches for a route forever if it learns of a node that it cannot reach. A link is therefore
        listed only if it can be reached from this node through the other listed links.
        """
        edges = deque(
            Edge(self._node_id, node, cost, version, f"{self._node_id}-1")
            for node, cost in self.neighbour_costs.items()
        )
        outgoing: dict[str, list[Edge]] = {}
        for link in self._links.values():
            if self._is_live(link, now_s):
                outgoing.setdefault(link.edge.source, []).append(link.edge)

        links: dict[str, dict[str, Edge]] = {}
        while edges:
            edge = edges.popleft()
            edges += outgoing.pop(edge.target, ())
            edge.updated = time
            links.setdefault(edge.source, {})[edge.target] = edge
        return links

    def _is_live(self, link: _KnownLink | None, now_s: float) -> bool:
        return link is not None and not link.withdrawn and now_s - link.updated_s <= self._timeout_s
