"""Tests for the cluster metrics for Raft groups, elections, snapshots, links and the log."""

from __future__ import annotations

import re
from types import SimpleNamespace
from typing import Any

from twisted.internet.error import ConnectionLost
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.links.frames import BULK, SNAPSHOT
from relay.cluster.links.handshake import HELLO_BYTES_MAX, Handshake
from relay.cluster.links.link import Deframer
from relay.cluster.links.transport import AcceptFactory
from relay.internode.multihop.router import MultiHopRouter
from relay.node.cluster.metrics import ClusterCollector, MessageCollector, RouteCollector, create_cluster_collector
from relay.store.wal.log import WriteAheadLog
from relay.test.support.clusters.group_cluster import LOG_OPTIONS, GroupCluster, Member, others
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.faults.simulated_files import SimulatedFiles
from relay.test.support.fixtures.cluster_metrics import render_metrics, samples, scrape_member, transport
from relay.test.support.fixtures.links import accept_any_hello, framed, hello_factory
from relay.test.support.paths import DOCS
from relay.test.support.requirements import require
from relay.util.duration_histogram import BOUNDS_S, DurationHistogram


class GroupTests(SynchronousTestCase):
    def test_each_node_reports_role_term_and_indexes(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        cluster.call(leader.group().propose, b"first")
        cluster.run(0.5)
        for member in cluster.running():
            metrics = scrape_member(member)
            status = member.group().status()
            leads = member is leader
            self.assertEqual(metrics["begun"], 1)
            self.assertEqual(metrics['group_term{group="1"}'], status.term)
            self.assertEqual(metrics['group_leading{group="1"}'], leads)
            self.assertEqual(metrics['group_has_leader{group="1"}'], 1)
            self.assertEqual(metrics['group_commit_index{group="1"}'], status.committed)
            self.assertEqual(metrics['group_applied_index{group="1"}'], status.committed)
            self.assertEqual(metrics['group_last_index{group="1"}'], status.last)
            states = {state: metrics[f'groups{{state="{state}"}}'] for state in ("leading", "following", "leaderless")}
            self.assertEqual(states, {"leading": leads, "following": not leads, "leaderless": 0})

    def test_missing_leader_is_reported(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        for other in others(cluster, leader):
            cluster.kill(other.node)
        cluster.until(lambda: not leader.group().leading)
        metrics = scrape_member(leader)
        self.assertEqual((metrics['group_has_leader{group="1"}'], metrics['groups{state="leaderless"}']), (0, 1))

    def test_leader_reports_member_lag(self):
        cluster = GroupCluster(numbers=(1, 2), balance_ticks=10**6)
        leader = cluster.elect()
        second = cluster.elect(2)
        if second is not leader:
            cluster.call(second.group(2).transfer, leader.node)
        cluster.run(0.5)

        lagging, up_to_date = others(cluster, leader)
        cluster.kill(lagging.node)
        for number, count in ((1, 3), (2, 7)):
            for _ in range(count):
                cluster.call(
                    leader.group(number).propose,
                    b"x",
                )
        cluster.run(0.1)

        metrics = scrape_member(leader)
        lacking = [metrics[f'group_behind_entries{{group="{group}",member="{lagging.node}"}}'] for group in (1, 2)]
        self.assertEqual(lacking, [3, 7])
        self.assertEqual(metrics[f'member_behind_entries{{member="{lagging.node}"}}'], 7)
        self.assertEqual(metrics[f'member_behind_entries{{member="{up_to_date.node}"}}'], 0)
        self.assertFalse([name for name in scrape_member(up_to_date) if "behind" in name])

    def test_pending_proposals_and_reads_are_reported(self):
        cluster = GroupCluster(numbers=(1, 2))
        leader = cluster.elect()
        for other in others(cluster, leader):
            cluster.kill(other.node)
        for _ in range(3):
            cluster.propose(leader, b"x")
        cluster.propose(leader, b"x", 2)
        leader.group(2).read_index(lambda result, error: None)

        metrics = scrape_member(leader)
        self.assertEqual([metrics[f'group_proposals_waiting{{group="{group}"}}'] for group in (1, 2)], [3, 1])
        self.assertEqual([metrics[f'group_reads_waiting{{group="{group}"}}'] for group in (1, 2)], [0, 1])
        self.assertEqual((metrics["proposals_waiting"], metrics["reads_waiting"]), (4, 1))

    def test_per_group_series_are_limited(self):
        """Only the lowest-numbered groups have their own series, but the totals cover all groups."""
        few = GroupCluster(1, numbers=range(1, 4))
        many = GroupCluster(1, numbers=range(1, 31))
        for cluster in (few, many):
            for number in cluster.numbers:
                cluster.elect(number)
                cluster.call(cluster[1].group(number).propose, b"x")

        metrics = scrape_member(many[1], 2)
        self.assertEqual(set(metrics), set(scrape_member(few[1], 2)))
        self.assertEqual(
            [name for name in metrics if "group_term" in name], ['group_term{group="1"}', 'group_term{group="2"}']
        )
        self.assertEqual((metrics['groups{state="leading"}'], metrics['proposals_total{outcome="ok"}']), (30, 30))
        self.assertFalse([name for name in scrape_member(many[1], 0) if 'group="' in name])

    def test_series_limit_is_configurable(self):
        cluster = GroupCluster(1, numbers=(1, 2, 3))
        member = cluster[1]
        config = SimpleNamespace(metrics_groups_max=1)
        storage = SimpleNamespace(stores=SimpleNamespace(log=member.log))
        service: Any = SimpleNamespace(groups=member.groups, transport=transport(), storage=storage, config=config)
        metrics = samples(render_metrics(create_cluster_collector(service)))
        self.assertEqual([name for name in metrics if "group_term" in name], ['group_term{group="1"}'])

    def test_unbootstrapped_node_reports_log_and_links(self):
        log = WriteAheadLog(SimulatedFiles(), "wal", LOG_OPTIONS)
        log.open()
        metrics = samples(render_metrics(ClusterCollector(lambda: None, transport(), log, 64)))
        self.assertEqual((metrics["begun"], metrics["log_segments"], metrics["links_refused_total"]), (0, 1, 0))
        self.assertFalse([name for name in metrics if name.startswith("group")])


class CounterTests(SynchronousTestCase):
    def outcomes(self, member: Member) -> dict[str, float]:
        metrics = scrape_member(member)
        return {
            outcome: metrics[f'proposals_total{{outcome="{outcome}"}}'] for outcome in ("ok", "not_done", "unknown")
        }

    def test_proposals_are_counted_by_outcome(self):
        cluster = GroupCluster(request_ticks=20, proposal_bytes_max=1000)
        leader = cluster.elect()
        follower = others(cluster, leader)[0]
        for member, count in ((leader, 5), (follower, 3)):
            for _ in range(count):
                cluster.call(member.group().propose, b"x")
        self.assertEqual(self.outcomes(leader), {"ok": 5, "not_done": 0, "unknown": 0})
        self.assertEqual(self.outcomes(follower), {"ok": 3, "not_done": 0, "unknown": 0})

        cluster.propose(leader, bytes(1001))
        for other in others(cluster, leader):
            cluster.kill(other.node)
        outcomes = [cluster.propose(leader, b"placed and never committed") for _ in range(2)]
        cluster.until(lambda: all(outcomes))
        self.assertEqual(self.outcomes(leader), {"ok": 5, "not_done": 1, "unknown": 2})

        late = cluster.propose(leader, b"no leader")
        cluster.until(lambda: late)
        self.assertEqual(self.outcomes(leader), {"ok": 5, "not_done": 2, "unknown": 2})

    def test_overwritten_proposal_counts_as_not_done(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        for other in others(cluster, leader):
            cluster.cut(leader.node, other.node)
        outcomes = [cluster.propose(leader, b"x"), cluster.propose(leader, b"y")]
        new = cluster.until(
            lambda: next((member for member in others(cluster, leader) if member.group().leading), None)
        )
        for data in (b"z", b"over y"):
            cluster.call(new.group().propose, data)

        for other in others(cluster, leader):
            cluster.restore_link(leader.node, other.node)
        cluster.until(lambda: all(outcomes))
        self.assertEqual(self.outcomes(leader), {"ok": 0, "not_done": 2, "unknown": 0})

    def test_elections_and_leader_changes_are_counted(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        cluster.run(0.5)
        elections = {member.node: scrape_member(member)["elections_total"] for member in cluster.running()}
        self.assertGreaterEqual(elections[leader.node], 1)
        self.assertEqual({scrape_member(member)["leader_changes_total"] for member in cluster.running()}, {1})

        cluster.kill(leader.node)
        new = cluster.until(lambda: next((member for member in cluster.running() if member.group().leading), None))
        cluster.run(0.5)
        self.assertGreater(scrape_member(new)["elections_total"], elections[new.node])
        self.assertEqual({scrape_member(member)["leader_changes_total"] for member in cluster.running()}, {2})

    def test_single_voter_elects_itself(self):
        cluster = GroupCluster(1)
        cluster.elect()
        cluster.run(0.5)
        self.assertEqual(
            (scrape_member(cluster[1])["elections_total"], scrape_member(cluster[1])["leader_changes_total"]), (1, 1)
        )

    def snapshots(self, member: Member) -> list[tuple[float, float]]:
        """Return (successes, failures) for snapshots taken, sent and received."""
        metrics = scrape_member(member)
        return [
            (metrics[f'snapshots_total{{what="{action}"}}'], metrics[f'snapshot_failures_total{{what="{action}"}}'])
            for action in ("taken", "sent", "received")
        ]

    def test_snapshots_are_counted(self):
        cluster = GroupCluster(4, founders=3)
        leader = cluster.elect()
        cluster.call(leader.group().propose, b"x")
        cluster.call(leader.group().add_learner, 4)
        cluster.until(lambda: cluster.commands(4) == cluster.commands(leader.node))
        cluster.run(0.5)
        self.assertEqual(self.snapshots(leader), [(1, 0), (1, 0), (0, 0)])
        self.assertEqual(self.snapshots(cluster[4]), [(0, 0), (0, 0), (1, 0)])

    def test_failed_snapshots_are_not_counted_as_successful(self):
        cluster = GroupCluster(4, founders=3, snapshot_chunk_bytes=4096)
        leader = cluster.elect()
        cluster.call(leader.group().propose, bytes(60_000))

        capacity, leader.disk.capacity_bytes = leader.disk.capacity_bytes, 0
        outcomes: list[Any] = []
        leader.group().take_snapshot(lambda index, error: outcomes.append(error))
        cluster.until(lambda: outcomes)
        leader.disk.capacity_bytes = capacity
        self.assertEqual(self.snapshots(leader)[0], (0, 1))

        cluster.delay_s = lambda lane, frame: 0.05 if lane == SNAPSHOT else 0.001
        cluster.call(leader.group().add_learner, 4)
        cluster.until(lambda: [frame for frame in cluster.frames if frame[2] == SNAPSHOT])
        cluster.run(0.2)
        cluster.cut(leader.node, 4)
        cluster.run(0.1)
        self.assertEqual(self.snapshots(leader), [(1, 1), (0, 1), (0, 0)])
        self.assertEqual(self.snapshots(cluster[4])[2], (0, 1))


class LogTests(SynchronousTestCase):
    def test_log_size_and_free_space_are_reported(self):
        cluster = GroupCluster(1)
        member = cluster.elect()
        cluster.run(0.1)
        metrics = scrape_member(member)
        self.assertEqual(
            metrics["log_segments"], len([name for name in member.disk.list("wal") if name.endswith(".wal")])
        )
        self.assertEqual(metrics["log_bytes"], metrics["log_segments"] * LOG_OPTIONS.segment_bytes)
        whole = LOG_OPTIONS.segments_max * LOG_OPTIONS.segment_bytes
        self.assertEqual((metrics["log_bytes"] + metrics["log_room_bytes"], metrics["log_full"]), (whole, 0))
        self.assertGreater(metrics["log_written_bytes_total"], 0)

        capacity, member.disk.capacity_bytes = member.disk.capacity_bytes, 0
        outcomes: list[list[Any]] = []
        while not scrape_member(member)["log_refusals_total"]:
            outcomes.append(cluster.propose(member, bytes(30_000)))
            cluster.run(0.02)
            self.assertLess(len(outcomes), 200)
        metrics = scrape_member(member)
        self.assertEqual(metrics["log_full"], 1)
        self.assertGreater(metrics["proposals_waiting"], 0)

        member.disk.capacity_bytes = capacity
        member.log.maintain()
        cluster.until(lambda: all(outcomes))
        self.assertEqual((scrape_member(member)["log_full"], scrape_member(member)["proposals_waiting"]), (0, 0))

    def test_sync_time_buckets_are_cumulative(self):
        times = DurationHistogram()
        for seconds in (0.0001, BOUNDS_S[0], 0.003, 100.0):
            times.add(seconds)
        buckets = dict(times.buckets())
        self.assertEqual(
            [buckets[bound] for bound in ("0.0005", "0.001", "0.002", "0.004", "2.048", "+Inf")], [2, 2, 2, 3, 3, 4]
        )
        self.assertAlmostEqual(times.sum_s, 100.0036)
        self.assertEqual([float(bound) for bound in buckets][:-1], list(BOUNDS_S))

    def test_values_are_served_as_histogram(self):
        cluster = GroupCluster(1)
        cluster[1].log.sync_times.add(0.003)
        metrics = scrape_member(cluster[1])
        self.assertEqual(metrics['log_sync_seconds_bucket{le="0.002"}'], 0)
        self.assertEqual(metrics['log_sync_seconds_bucket{le="0.004"}'], 1)
        self.assertEqual((metrics["log_sync_seconds_count"], metrics["log_sync_seconds_sum"]), (1, 0.003))


class LinkTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.links = transport()
        self.links.add(2, "tcp:192.0.2.2:7400")
        self.links.add(3, "tcp:192.0.2.3:7400")
        self.links.start()
        self.addCleanup(self.links.stop)
        self.cluster = GroupCluster()

    def complete_outbound_link(self) -> Any:
        """Complete the handshake of the latest connection to node 2, and return its protocol."""
        reactor: Any = self.links.reactor
        attempts = [attempt for attempt in reactor.tcpClients if attempt[0] == "192.0.2.2"]
        protocol = attempts[-1][2].buildProtocol(None)
        wire = StringTransport()
        protocol.makeConnection(wire)
        acceptor = Handshake(b"", b"", hello_factory(2), accept_any_hello)
        deframer = Deframer(HELLO_BYTES_MAX)
        for _ in range(2):
            data = wire.value()
            wire.clear()
            for frame in deframer.add(data):
                protocol.dataReceived(framed(acceptor.receive(frame) or b"?"))
        return protocol

    def scrape(self) -> dict[str, float]:
        return scrape_member(self.cluster[1], links=self.links)

    def test_link_state_is_reported_per_direction(self):
        for peer in (2, 3):
            self.assertEqual(self.scrape()[f'link_up{{direction="out",peer="{peer}"}}'], 0)
        link = self.complete_outbound_link()
        self.assertEqual(self.scrape()['link_up{direction="out",peer="2"}'], 1)
        self.assertEqual(self.scrape()['link_up{direction="out",peer="3"}'], 0)

        established = self.links.dialers[2].link
        assert established is not None
        established.end()
        self.assertEqual(self.scrape()['link_up{direction="out",peer="2"}'], 0, "not lost yet, and of no use")
        link.connectionLost(Failure(ConnectionLost()))
        self.assertEqual(self.scrape()['link_up{direction="out",peer="2"}'], 0)

        reactor: Any = self.links.reactor
        reactor.advance(1)
        self.complete_outbound_link()
        self.assertEqual(self.scrape()['links_made_total{peer="2"}'], 2)

    def test_inbound_link_is_reported(self):
        link: Any = AcceptFactory(self.links).buildProtocol(None)
        wire = StringTransport()
        link.makeConnection(wire)
        dialler = Handshake(b"", b"", hello_factory(2), accept_any_hello, 1)
        deframer = Deframer(HELLO_BYTES_MAX)
        link.dataReceived(framed(dialler.begin()))
        for _ in range(2):
            data = wire.value()
            wire.clear()
            for frame in deframer.add(data):
                link.dataReceived(framed(dialler.receive(frame) or b"?"))
        metrics = self.scrape()
        self.assertEqual([metrics[f'link_up{{direction="in",peer="{peer}"}}'] for peer in (2, 3)], [1, 0])

    def test_buffered_bytes_are_reported_per_lane(self):
        self.complete_outbound_link()
        link = self.links.dialers[2].link
        assert link is not None
        link.pauseProducing()
        self.links.send(2, BULK, bytes(500))
        metrics = self.scrape()
        waiting = [metrics[f'link_waiting_bytes{{lane="{lane}",peer="2"}}'] for lane in ("urgent", "bulk", "snapshots")]
        self.assertEqual(waiting, [0, 500, 0])

    def test_peer_silence_is_reported(self):
        self.cluster.elect()
        self.cluster.run(0.5)
        self.assertLess(self.scrape()['link_silent_seconds{peer="2"}'], 0.2)
        self.cluster.delay_s = lambda lane, frame: 60.0
        self.cluster.run(3.0)
        self.assertGreater(self.scrape()['link_silent_seconds{peer="2"}'], 2.0)


class DocumentTests(SynchronousTestCase):
    def test_all_are_documented(self):
        """The monitoring page lists exactly the cluster's metrics, and the alerts use only those."""
        require("checkout")
        member = GroupCluster(1)[1]
        text = render_metrics(ClusterCollector(lambda: member.groups, transport(), member.log, 64))
        messages = MessageCluster(2)
        text += render_metrics(MessageCollector(messages.messages[1], messages.cores[1].hub.migrations))
        links = messages.transports[1]
        text += render_metrics(
            RouteCollector(MultiHopRouter(1, 1, links, messages.clock, address=str, forwarded_bytes_max=1))
        )
        exported = {line.split()[2] for line in text.splitlines() if line.startswith("# TYPE")}

        page = (DOCS / "reference/metrics.md").read_text()
        documented = set(re.findall(r"`(relay_cluster_\w+)[`{]", page))
        self.assertEqual(sorted(documented), sorted(exported))
        watched = set(re.findall(r"relay_cluster_\w+", (DOCS / "deployment/cluster-operations.md").read_text()))
        self.assertEqual({name.removesuffix("_bucket") for name in watched} - exported, set())
