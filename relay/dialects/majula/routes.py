"""The links that a node knows of, and the cheapest way to each other node.

Each node counts up the version of its own links, and heartbeats carry all that a node knows. The rules:

- A link lives while its version rises. A copy of the same version proves nothing: Majula's nodes repeat the links of a
  dead node to each other for ever.
- A dead link is remembered as long as somebody repeats it, so that it is not learned anew.
- Of a neighbour's links only its own word counts: one that it leaves out is gone at once, and a lower version is a
  restart.
- After a distant node's restart its old, higher versions hide the new ones for a while. So a link is also used while
  its opposite direction lives.
"""

from __future__ import annotations

from collections.abc import Mapping
from heapq import heappop, heappush
from typing import Final

import msgspec

from relay.dialects.majula.frames import Int64, is_node

COST_MIN: Final = 1
"""In ns. Without a cost of nothing or less, each hop brings a message nearer."""
CHANNEL_CHARACTERS_MAX: Final = 255


class Edge(msgspec.Struct, gc=False):
    """One direction of a link, as in a heartbeat. ``cost``: its round trip in ns."""

    source: str = ""
    target: str = ""
    cost: Int64 = 0
    version: Int64 = 0
    channel: str = msgspec.field(default="", name="Channel")
    updated: str = msgspec.field(default="", name="LastUpdateTime")


LinkSet = dict[str, dict[str, Edge] | None]


class _Known(msgspec.Struct, gc=False):
    """``news_s``: when its version rose; ``seen_s``: when it was last named."""

    edge: Edge
    news_s: float
    seen_s: float
    withdrawn: bool = False


class Routes:
    """Of the node ``me``. ``own``: the cost of the link to each neighbour. Times are seconds of a steady clock."""

    def __init__(self, me: str, timeout_s: float, links_max: int) -> None:
        self.own: dict[str, int] = {}
        self.hops: dict[str, str] = {}
        """By reachable node, the nearest first: the neighbour that leads there. ``find`` renews it."""
        self._me = me
        self._timeout_s = timeout_s
        self._links_max = links_max
        self._known: dict[tuple[str, str], _Known] = {}

    def hear(self, neighbour: str, links: LinkSet, now_s: float) -> bool:
        """Take a heartbeat. False: some of its links found no room."""
        room = True
        for source, edges in links.items():
            if source == self._me or (source != neighbour and source in self.own):
                continue
            for target, edge in (edges or {}).items():
                if not (is_node(source) and is_node(target)):
                    continue
                edge.source, edge.target, edge.updated = source, target, ""
                edge.channel = edge.channel[:CHANNEL_CHARACTERS_MAX]
                known = self._known.get((source, target))
                if known is None and len(self._known) >= self._links_max:
                    room = False
                elif known is None or edge.version > known.edge.version or (
                    source == neighbour and edge.version < known.edge.version
                ):
                    self._known[source, target] = _Known(edge, now_s, now_s)
                else:
                    known.seen_s = now_s
        named = links.get(neighbour) or {}
        for (source, target), known in self._known.items():
            if source == neighbour:
                known.withdrawn = target not in named
        return room

    def find(self, now_s: float) -> None:
        """Renew ``hops``, by Dijkstra's algorithm."""
        self._known = {key: each for key, each in self._known.items() if now_s - each.seen_s <= self._timeout_s}
        ways: dict[str, list[Edge]] = {}
        for (source, target), known in self._known.items():
            if self._lives(known, now_s) or (
                not known.withdrawn and self._lives(self._known.get((target, source)), now_s)
            ):
                ways.setdefault(source, []).append(known.edge)
        hops: dict[str, str] = {}
        nearest = sorted((max(cost, COST_MIN), node, node) for node, cost in self.own.items())
        while nearest:
            cost, node, hop = heappop(nearest)
            if node not in hops and node != self._me:
                hops[node] = hop
                for edge in ways.get(node, ()):
                    heappush(nearest, (cost + max(edge.cost, COST_MIN), edge.target, hop))
        self.hops = hops

    def told(self, version: int, time: str, now_s: float) -> Mapping[str, Mapping[str, Edge]]:
        """The links that live, for a heartbeat; own ones have ``version``. ``time``: now, as in RFC 3339."""
        edges = [Edge(self._me, node, cost, version, f"{self._me}-1") for node, cost in self.own.items()]
        edges += [each.edge for each in self._known.values() if self._lives(each, now_s)]
        links: dict[str, dict[str, Edge]] = {}
        for edge in edges:
            edge.updated = time
            links.setdefault(edge.source, {})[edge.target] = edge
        return links

    def _lives(self, known: _Known | None, now_s: float) -> bool:
        return known is not None and not known.withdrawn and now_s - known.news_s <= self._timeout_s
