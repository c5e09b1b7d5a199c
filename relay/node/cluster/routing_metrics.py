"""Messages between nodes on ``/metrics``, read when somebody looks. Names begin with ``relay_cluster_messages_``."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from relay.cluster.routing.exchange import MessageExchange
from relay.cluster.routing.multihop.router import MultiHopRouter
from relay.cluster.routing.peers import PeerNode
from relay.core.sessions.migration.manager import MigrationManager
from relay.wire.internode import node_of

ByPeer = type[CounterMetricFamily] | type[GaugeMetricFamily]

BY_PEER: Final[tuple[tuple[ByPeer, str, str, Callable[[PeerNode], int]], ...]] = (
    (CounterMetricFamily, "sent", "Records sent to a peer: events, pushes, requests.", lambda each: each.sent),
    (CounterMetricFamily, "dropped", "Messages dropped because the link was full.", lambda each: each.dropped),
    (GaugeMetricFamily, "names", "Channels and users that a peer has.", lambda each: len(each.known.bits)),
)


class MessageCollector(Collector):
    """Reads one node's exchange when asked."""

    def __init__(self, exchange: MessageExchange, moves: MigrationManager | None) -> None:
        self._exchange = exchange
        self._moves = moves

    def collect(self) -> Iterator[Metric]:
        """All families."""
        exchange = self._exchange
        neighbours = exchange.neighbours
        up = GaugeMetricFamily(
            "relay_cluster_messages_up", "1 while messages pass to and from a peer.", labels=["peer"]
        )
        waiting = GaugeMetricFamily(
            "relay_cluster_messages_waiting_bytes", "Bytes that wait for the link to a peer.", labels=["peer"]
        )
        peers: dict[str, list[PeerNode]] = {}  # a node of a cluster stands for its workers
        for each in sorted(neighbours.all, key=lambda each: each.node):
            if node_of(each.node) != node_of(exchange.delivery.node):
                peers.setdefault(str(node_of(each.node)), []).append(each)
        for peer, (first, *_) in peers.items():
            up.add_metric([peer], int(bool(first.known.bit & neighbours.usable)))
            waiting.add_metric([peer], neighbours.post.waiting_bytes(first))
        yield from (up, waiting)
        for type_, name, text, value in BY_PEER:
            family = type_(f"relay_cluster_messages_{name}", text, labels=["peer"])
            for peer, processes in peers.items():
                family.add_metric([peer], sum(map(value, processes)))
            yield family
        questions, arrivals = exchange.delivery.questions, exchange.arrivals
        yield GaugeMetricFamily(
            "relay_cluster_messages_unanswered", "Messages whose receivers are being counted.", value=len(questions)
        )
        for name, text, count in (
            ("unsure", "Answers that other nodes did not give in time.", questions.unsure),
            ("paced", "How often a full link paused reading from a client.", exchange.delivery.crowding.paced),
            ("failed", "Messages of other nodes that could not be delivered.", arrivals.failed),
        ):
            yield CounterMetricFamily(f"relay_cluster_messages_{name}", text, value=count)
        if self._moves is not None:
            moved = CounterMetricFamily(
                "relay_cluster_sessions_moved", "Sessions that came from another node, or went there.", labels=["way"]
            )
            moved.add_metric(["in"], self._moves.came)
            moved.add_metric(["out"], self._moves.went)
            yield moved


class RouteCollector(Collector):
    """Reads one node's routes when asked."""

    def __init__(self, routes: MultiHopRouter) -> None:
        self._routes = routes

    def collect(self) -> Iterator[Metric]:
        """All families."""
        routes = self._routes
        trips = GaugeMetricFamily(
            "relay_cluster_messages_round_trip_seconds", "Shortest recent round trip to a peer.", labels=["peer"]
        )
        detours = 0
        for node in sorted(routes.peers):
            cost_us, hops = routes.route(node)
            detours += len(hops) > 1 and bool(routes.address(node))
            if cost_us:
                trips.add_metric([str(node)], cost_us / 1e6)
        yield trips
        yield GaugeMetricFamily(
            "relay_cluster_messages_detours", "Peers reached through others, as their link is lost.", value=detours
        )
        passed = CounterMetricFamily(
            "relay_cluster_messages_passed", "Frames of other nodes that came to be passed on.", labels=["outcome"]
        )
        passed.add_metric(["passed"], routes.passed)
        passed.add_metric(["dropped"], routes.not_passed)
        yield passed
