"""Prometheus collectors for the ``relay_cluster_`` metrics: Raft groups, the log, links and messages between nodes.

The collectors keep no state; they read the running services at scrape time. Totals cover all Raft groups. Separate
series are reported for at most ``cluster.metrics_groups_max`` groups. Series that appear and disappear would break
rates and alerts, so every scrape reports the same groups: those with the lowest numbers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from relay.cluster.links.frames import BULK, SNAPSHOT, URGENT
from relay.cluster.raft.types import LEADER, NONE
from relay.config.cluster import MEMBERS
from relay.core.sessions.migration.manager import MigrationManager
from relay.internode.exchange import MessageExchange
from relay.internode.multihop.router import MultiHopRouter
from relay.internode.peers import PeerNode
from relay.wire.internode import node_of

if TYPE_CHECKING:
    from relay.cluster.links.transport import TcpTransport
    from relay.cluster.multiraft.manager import MultiRaft
    from relay.cluster.multiraft.replica import Replica
    from relay.cluster.service import ClusterService
    from relay.store.wal.log import WriteAheadLog

LANE_NAMES: Final = {URGENT: "urgent", BULK: "bulk", SNAPSHOT: "snapshots"}

GROUP_GAUGES: Final[tuple[tuple[str, str, Callable[[Replica], int]], ...]] = (
    ("term", "The group's term.", lambda replica: replica.raw.raft.term),
    ("leading", "1 while this node leads the group.", lambda replica: replica.raw.raft.role == LEADER),
    ("has_leader", "1 while this node knows the leader.", lambda replica: replica.raw.raft.lead != NONE),
    ("commit_index", "Index of the last committed entry.", lambda replica: replica.raw.raft.log.committed),
    ("applied_index", "Index of the last entry applied here.", lambda replica: replica.applier.index),
    ("last_index", "Index of the last entry in the log here.", lambda replica: replica.raw.raft.log.last_index),
    ("proposals_waiting", "Pending proposals of this node.", lambda replica: replica.proposals.count),
    ("reads_waiting", "Pending reads of this node.", lambda replica: replica.reads.count),
)
"""Gauges for each Raft group: the name after ``relay_cluster_group_``, the help text and a getter."""

ByPeer = type[CounterMetricFamily] | type[GaugeMetricFamily]

BY_PEER: Final[tuple[tuple[ByPeer, str, str, Callable[[PeerNode], int]], ...]] = (
    (CounterMetricFamily, "sent", "Records sent to a peer: events, pushes, requests.", lambda peer: peer.sent),
    (CounterMetricFamily, "dropped", "Messages dropped because the link was full.", lambda peer: peer.dropped),
    (GaugeMetricFamily, "names", "Channels and users that a peer has.", lambda peer: len(peer.interest.flags_by_key)),
)


class ClusterCollector(Collector):
    """Collects the metrics of Raft groups, links and the log. ``groups()`` returns None until Raft has started."""

    def __init__(
        self, groups: Callable[[], MultiRaft | None], transport: TcpTransport, log: WriteAheadLog, groups_max: int
    ) -> None:
        self._groups = groups
        self._transport = transport
        self._log = log
        self._groups_max = groups_max

    def collect(self) -> Iterator[Metric]:
        """Yield the metric families. The families about Raft groups are omitted until those groups have started."""
        groups = self._groups()
        yield GaugeMetricFamily(
            "relay_cluster_begun", "1 once this node takes part in its groups.", value=groups is not None
        )
        yield from self._log_families()
        yield from self._link_families(groups)
        if groups is not None:
            yield from self._total_families(groups)
            yield from self._counter_families(groups)
            yield from self._group_families(groups)

    # --- all groups ---------------------------------------------------------------------------------------------------

    def _total_families(self, groups: MultiRaft) -> Iterator[Metric]:
        states = {"leading": 0, "following": 0, "leaderless": 0}
        outcomes = {"ok": 0, "not_done": 0, "unknown": 0}
        proposals_waiting = reads_waiting = 0
        lag: dict[int, int] = {}
        for replica in groups.replicas.values():
            proposals = replica.proposals
            raft = replica.raw.raft
            outcomes["ok"] += proposals.done
            outcomes["not_done"] += proposals.not_done
            outcomes["unknown"] += proposals.unknown
            proposals_waiting += proposals.count
            reads_waiting += replica.reads.count
            if raft.role == LEADER:
                states["leading"] += 1
                for node, entries in _member_lags(replica):
                    lag[node] = max(lag.get(node, 0), entries)
            else:
                states["leaderless" if raft.lead == NONE else "following"] += 1

        yield _labelled_gauge("relay_cluster_groups", "Groups of this node, by its role in them.", "state", states)
        yield GaugeMetricFamily(
            "relay_cluster_groups_active", "Groups with activity on this node.", value=len(groups.batcher.active)
        )
        yield GaugeMetricFamily(
            "relay_cluster_proposals_waiting",
            "Pending proposals of this node.",
            value=proposals_waiting,
        )
        yield GaugeMetricFamily("relay_cluster_reads_waiting", "Pending reads of this node.", value=reads_waiting)
        yield _labelled_gauge(
            "relay_cluster_member_behind_entries",
            "A member's largest lag in log entries, over the Raft groups that this node leads.",
            "member",
            {str(node): entries for node, entries in sorted(lag.items())},
        )
        yield from _membership_families(groups)
        yield _labelled_counter(
            "relay_cluster_proposals", "Finished proposals of this node, by outcome.", "outcome", outcomes
        )

    def _counter_families(self, groups: MultiRaft) -> Iterator[Metric]:
        counters = groups.batcher.counters
        for name, text, value in (
            ("relay_cluster_elections", "Elections that this node started.", counters.elections),
            ("relay_cluster_leader_changes", "Leader changes in this node's Raft groups.", counters.leader_changes),
            (
                "relay_cluster_unknown_groups",
                "Frames for groups that this node lacks.",
                groups.inbound.unknown_group_count,
            ),
        ):
            yield CounterMetricFamily(name, text, value=value)
        yield _labelled_counter(
            "relay_cluster_snapshots",
            "Snapshots that this node has written, sent to other members, and received from a leader.",
            "what",
            {
                "taken": counters.snapshots_taken,
                "sent": counters.snapshots_sent,
                "received": counters.snapshots_received,
            },
        )
        yield _labelled_counter(
            "relay_cluster_snapshot_failures",
            "Snapshots that failed.",
            "what",
            {
                "taken": counters.snapshot_take_failures,
                "sent": counters.snapshot_send_failures,
                "received": counters.snapshot_receive_failures,
            },
        )

    # --- each group ---------------------------------------------------------------------------------------------------

    def _group_families(self, groups: MultiRaft) -> Iterator[Metric]:
        reported = [(str(number), groups.replicas[number]) for number in sorted(groups.replicas)[: self._groups_max]]
        for name, text, get_value in GROUP_GAUGES:
            family = GaugeMetricFamily(f"relay_cluster_group_{name}", text, labels=["group"])
            for group, replica in reported:
                family.add_metric([group], get_value(replica))
            yield family

        family = GaugeMetricFamily(
            "relay_cluster_group_behind_entries",
            "A member's lag in log entries; reported by the group's leader only.",
            labels=["group", "member"],
        )
        for group, replica in reported:
            if replica.raw.raft.role == LEADER:
                for node, entries in _member_lags(replica):
                    family.add_metric([group, str(node)], entries)
        yield family

    # --- links --------------------------------------------------------------------------------------------------------

    def _link_families(self, groups: MultiRaft | None) -> Iterator[Metric]:
        dialers = sorted(self._transport.dialers.items())
        links = (link for link in self._transport.incoming if link.purpose == self._transport.purpose)
        inbound_nodes = {link.node for link in links if not link.ended}

        up = GaugeMetricFamily(
            "relay_cluster_link_up",
            "1 while the link to the peer (out), or the one from it (in), is up.",
            labels=["peer", "direction"],
        )
        established = CounterMetricFamily(
            "relay_cluster_links_made", "Links to a peer that were set up.", labels=["peer"]
        )
        waiting = GaugeMetricFamily(
            "relay_cluster_link_waiting_bytes", "Bytes queued for the link to a peer.", labels=["peer", "lane"]
        )
        silent = GaugeMetricFamily(
            "relay_cluster_link_silent_seconds", "Time since the last data from a connected peer.", labels=["peer"]
        )

        for node, dialer in dialers:
            peer = str(node)
            link = dialer.link
            up.add_metric([peer, "out"], link is not None and link.is_established)
            up.add_metric([peer, "in"], node in inbound_nodes)
            established.add_metric([peer], dialer.established_count)
            for lane, name in LANE_NAMES.items():
                waiting.add_metric([peer, name], self._transport.waiting_bytes(node, lane))

        if groups is not None:
            batcher = groups.batcher
            for node, outbound in sorted(batcher.outbound.nodes.items()):
                if outbound.linked:
                    silent_ticks = batcher.ticks - outbound.last_received_tick
                    silent.add_metric([str(node)], silent_ticks * batcher.options.tick_s)
        yield from (up, established, waiting, silent)
        yield CounterMetricFamily(
            "relay_cluster_links_refused",
            "Links that failed in their handshake or broke the protocol.",
            value=self._transport.refusals,
        )

    # --- log ----------------------------------------------------------------------------------------------------------

    def _log_families(self) -> Iterator[Metric]:
        log = self._log
        counters = log.counters
        options = log.options
        segment_bytes = options.segment_bytes
        for name, text, value in (
            ("segments", "Files of the log, including spare ones.", counters.segments),
            ("bytes", "Size of the log's files.", counters.segments * segment_bytes),
            ("room_bytes", "Free space in the log.", (options.segments_max - counters.segments) * segment_bytes),
            ("waiting_bytes", "Bytes waiting for the next sync.", log.queue.pending_bytes),
            ("full", "1 while the log cannot grow.", log.disk_full is not None),
        ):
            yield GaugeMetricFamily(f"relay_cluster_log_{name}", text, value=value)
        for name, text, value in (
            ("submissions", "Batches of writes that were synced.", counters.submissions),
            ("written_bytes", "Bytes that were synced.", counters.bytes),
            ("refusals", "Batches that found the log full and are tried again.", counters.refused),
        ):
            yield CounterMetricFamily(f"relay_cluster_log_{name}", text, value=value)
        times = log.sync_times
        yield HistogramMetricFamily(
            "relay_cluster_log_sync_seconds", "Duration of a sync.", buckets=times.buckets(), sum_value=times.sum_s
        )


class MessageCollector(Collector):
    """Collects the metrics of messages and sessions that pass between this node and its peers."""

    def __init__(self, exchange: MessageExchange, migrations: MigrationManager | None) -> None:
        self._exchange = exchange
        self._migrations = migrations

    def collect(self) -> Iterator[Metric]:
        """Yield the metric families."""
        exchange = self._exchange
        peers = exchange.peers
        up = GaugeMetricFamily(
            "relay_cluster_messages_up", "1 while messages pass to and from a peer.", labels=["peer"]
        )
        waiting = GaugeMetricFamily(
            "relay_cluster_messages_waiting_bytes", "Bytes queued for the link to a peer.", labels=["peer"]
        )

        by_node: dict[str, list[PeerNode]] = {}  # a node's workers are reported as one peer
        for process in sorted(peers.all, key=lambda process: process.node):
            if node_of(process.node) != node_of(exchange.remote_nodes.node_id):
                by_node.setdefault(str(node_of(process.node)), []).append(process)
        for peer, (primary, *_) in by_node.items():
            up.add_metric([peer], int(bool(primary.interest.bit & peers.usable_mask)))
            waiting.add_metric([peer], peers.batcher.waiting_bytes(primary))
        yield from (up, waiting)

        for family_type, name, text, get_value in BY_PEER:
            family = family_type(f"relay_cluster_messages_{name}", text, labels=["peer"])
            for peer, processes in by_node.items():
                family.add_metric([peer], sum(map(get_value, processes)))
            yield family

        queries = exchange.remote_nodes.queries
        arrivals = exchange.inbound
        yield GaugeMetricFamily(
            "relay_cluster_messages_unanswered", "Messages whose receivers are being counted.", value=len(queries)
        )
        for name, text, count in (
            ("unsure", "Responses from other nodes that timed out.", queries.unanswered),
            (
                "paced",
                "How often a full link paused reading from a client.",
                exchange.remote_nodes.backpressure.pause_count,
            ),
            ("failed", "Messages of other nodes that could not be delivered.", arrivals.failed),
        ):
            yield CounterMetricFamily(f"relay_cluster_messages_{name}", text, value=count)

        if self._migrations is not None:
            moved = CounterMetricFamily(
                "relay_cluster_sessions_moved", "Sessions migrated to or from this node.", labels=["way"]
            )
            moved.add_metric(["in"], self._migrations.migrated_in)
            moved.add_metric(["out"], self._migrations.migrated_out)
            yield moved


class RouteCollector(Collector):
    """Collects the metrics of multi-hop routes."""

    def __init__(self, routes: MultiHopRouter) -> None:
        self._routes = routes

    def collect(self) -> Iterator[Metric]:
        """Yield the metric families."""
        routes = self._routes
        round_trips = GaugeMetricFamily(
            "relay_cluster_messages_round_trip_seconds", "Shortest recent round trip to a peer.", labels=["peer"]
        )
        multihop = 0
        for node in sorted(routes.peers):
            cost_us, hops = routes.route(node)
            if len(hops) > 1 and routes.address(node):
                multihop += 1
            if cost_us:
                round_trips.add_metric([str(node)], cost_us / 1e6)
        yield round_trips

        yield GaugeMetricFamily(
            "relay_cluster_messages_detours", "Peers reached indirectly because their link is down.", value=multihop
        )
        forwarded = CounterMetricFamily(
            "relay_cluster_messages_passed", "Frames received from other nodes for forwarding.", labels=["outcome"]
        )
        forwarded.add_metric(["passed"], routes.forwarded)
        forwarded.add_metric(["dropped"], routes.forward_drops)
        yield forwarded


def create_cluster_collector(service: ClusterService) -> ClusterCollector:
    """Create the collector for a node's cluster service."""
    from relay.store.wal.log import WriteAheadLog  # imported lazily: nodes without Raft use this module too

    log = service.storage.stores.log
    assert isinstance(log, WriteAheadLog)
    return ClusterCollector(lambda: service.groups, service.transport, log, service.config.metrics_groups_max)


def _membership_families(groups: MultiRaft) -> Iterator[Metric]:
    configurations = [groups.replicas[number].raw.raft.configuration for number in sorted(groups.replicas)]
    yield GaugeMetricFamily(
        "relay_cluster_groups_unsettled",
        "Groups whose voters are not those of the first group.",
        value=sum(bool(config.outgoing) or config.incoming != configurations[0].incoming for config in configurations),
    )
    yield _labelled_gauge(
        "relay_cluster_voters",
        "1 for each voter of the first group.",
        "node",
        {str(node): 1 for config in configurations[:1] for node in sorted(config.incoming)},
    )
    yield GaugeMetricFamily(
        "relay_cluster_members",
        "Non-voting members that joined dynamically.",
        value=sum(node in MEMBERS for config in configurations[:1] for node in config.learners),
    )


def _member_lags(replica: Replica) -> Iterator[tuple[int, int]]:
    """Yield each member of a Raft group and the number of entries by which it lags. This node must be the leader."""
    raft = replica.raw.raft
    last = raft.log.last_index
    for node, progress in raft.peers:
        yield node, last - progress.match


def _labelled_gauge(name: str, text: str, label: str, values: dict[str, int]) -> Metric:
    family = GaugeMetricFamily(name, text, labels=[label])
    for value, count in values.items():
        family.add_metric([value], count)
    return family


def _labelled_counter(name: str, text: str, label: str, values: dict[str, int]) -> Metric:
    family = CounterMetricFamily(name, text, labels=[label])
    for value, count in values.items():
        family.add_metric([value], count)
    return family
