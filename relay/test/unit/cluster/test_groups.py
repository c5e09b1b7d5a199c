"""Tests for ``relay.cluster.multiraft.manager`` and its components, with in-memory disks and links and a fake clock."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay.cluster.links import frames
from relay.cluster.links.frames import BULK, Heartbeat, decode_heartbeats
from relay.errors import BadBody, Conflict, DeadlineExceeded, Full, RelayError, Unavailable
from relay.interfaces import INodeTransport, IRaftGroup, IRaftReceiver, IStateMachine
from relay.test.support.clusters.group_cluster import GroupCluster, ListMachine, Member, others


class InterfaceTests(SynchronousTestCase):
    def test_classes_provide_their_interfaces(self):
        member = GroupCluster(1)[1]
        verifyObject(IRaftReceiver, member.groups)
        verifyObject(IRaftGroup, member.group())
        verifyObject(INodeTransport, member.transport)
        verifyObject(IStateMachine, ListMachine())


class CommitTests(SynchronousTestCase):
    def test_proposal_is_applied_everywhere(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        outcome = cluster.propose(leader, b"a")
        cluster.until(lambda: all(cluster.commands(node) == [b"a"] for node in (1, 2, 3)))
        self.assertEqual(outcome, [1, None])

    def test_follower_forwards_proposals(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        cluster.until(lambda: all(member.group().leader == leader.node for member in cluster.running()))

        follower = others(cluster, leader)[0]
        outcomes = [cluster.propose(follower, b"%d" % number) for number in range(10)]
        cluster.until(lambda: all(outcomes))
        self.assertEqual(outcomes, [[number + 1, None] for number in range(10)])
        forwarded = [frame for *_, frame in cluster.frames if frame[0] == frames.PROPOSE]
        self.assertEqual(len(forwarded), 1, "the proposals of one reactor iteration share a frame")

    def test_proposals_of_one_iteration_share_one_write(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        cluster.run(0.2)
        before = leader.log.counters.batches
        sent = sum(lane == BULK for _, _, lane, _ in cluster.frames)

        outcomes = [cluster.propose(leader, b"x" * 100) for _ in range(50)]
        cluster.until(lambda: all(outcomes))
        self.assertEqual(leader.log.counters.batches - before, 1)
        with_entries = [frame for _, _, lane, frame in cluster.frames if lane == BULK][sent:]
        self.assertEqual(sum(len(frame) > 5000 for frame in with_entries), 2)

    def test_read_sees_acknowledged_writes(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        cluster.until(lambda: all(member.group().leader for member in cluster.running()))
        self.assertEqual(cluster.call(leader.group().propose, b"a"), 1)
        for member in cluster.running():
            self.assertEqual(self.read_commands(cluster, member), [b"a"])

    def read_commands(self, cluster: GroupCluster, member: Member) -> list[bytes]:
        """Return the commands that a linearizable read on ``member`` sees."""
        seen: list[list[bytes]] = []
        member.group().read_index(lambda _, error: seen.append(list(member.machines[1].commands)))
        cluster.until(lambda: seen)
        return seen[0]

    def test_no_read_without_quorum(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        for other in others(cluster, leader):
            cluster.cut(leader.node, other.node)
        error = self.assertRaises(DeadlineExceeded, cluster.call, leader.group().read_index)
        self.assertEqual(error.outcome, "not_done")
        self.assertFalse(leader.group().leading)

    def test_empty_and_oversized_proposals_are_refused(self):
        cluster = GroupCluster(proposal_bytes_max=1000)
        leader = cluster.elect()
        for data in (b"", b"x" * 1001):
            self.assertEqual(self.assertRaises(BadBody, cluster.call, leader.group().propose, data).outcome, "not_done")
        self.assertEqual(cluster.call(leader.group().propose, b"x" * 1000), 1)

    def test_pending_proposals_and_reads_are_limited(self):
        cluster = GroupCluster(proposals_max=3, reads_max=2)
        leader = cluster.elect()
        outcomes = [cluster.propose(leader, b"x") for _ in range(4)]
        reads: list[Any] = []
        for _ in range(3):
            leader.group().read_index(lambda _, error: reads.append(error))
        cluster.until(lambda: all(outcomes) and len(reads) == 3)
        self.assertEqual([error for _, error in outcomes[:3]], [None] * 3)
        self.assertIsInstance(outcomes[3][1], Full)
        self.assertEqual(sorted(type(error).__name__ for error in reads), ["Full", "NoneType", "NoneType"])

    def test_uncommitted_bytes_are_limited(self):
        cluster = GroupCluster(uncommitted_bytes_max=1000)
        leader = cluster.elect()
        cluster.run(0.1)
        for other in others(cluster, leader):
            cluster.cut(leader.node, other.node)

        first = cluster.propose(leader, b"x" * 900)
        cluster.run(0.01)
        second = cluster.propose(leader, b"x" * 900)
        cluster.until(lambda: second)
        self.assertIsInstance(second[1], Unavailable)
        self.assertEqual((second[1].outcome, first), ("not_done", []))

    def test_waits_for_a_leader(self):
        cluster = GroupCluster()
        outcome = cluster.propose(cluster[1], b"early")
        cluster.until(lambda: outcome)
        self.assertEqual(outcome, [1, None])

    def test_proposal_without_leader_is_not_done(self):
        cluster = GroupCluster(request_ticks=20)
        cluster.kill(2)
        cluster.kill(3)
        error = self.assertRaises(DeadlineExceeded, cluster.call, cluster[1].group().propose, b"x")
        self.assertEqual(error.outcome, "not_done")

    def test_overwritten_proposal_is_not_done(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        cluster.run(0.1)

        for other in others(cluster, leader):
            cluster.cut(leader.node, other.node)
        lost = cluster.propose(leader, b"lost")
        cluster.until(lambda: cluster.leader() not in (None, leader))
        new = cluster.leader()
        assert new is not None
        self.assertEqual(cluster.call(new.group().propose, b"kept"), 1)
        self.assertEqual(lost, [])

        for other in others(cluster, leader):
            cluster.restore_link(leader.node, other.node)
        cluster.until(lambda: lost)
        self.assertEqual((lost[0], lost[1].outcome), (None, "not_done"))
        cluster.until(lambda: cluster.commands(leader.node) == [b"kept"])

    def test_timed_out_proposal_is_unknown(self):
        cluster = GroupCluster(request_ticks=20)
        leader = cluster.elect()
        cluster.run(0.1)
        for other in others(cluster, leader):
            cluster.cut(leader.node, other.node)
        error = self.assertRaises(DeadlineExceeded, cluster.call, leader.group().propose, b"x")
        self.assertEqual(error.outcome, "unknown")

    def test_forwarded_proposal_is_unknown_if_leader_dies(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        cluster.until(lambda: all(member.group().leader for member in cluster.running()))
        outcome = cluster.propose(others(cluster, leader)[0], b"x")
        cluster.clock.advance(0)
        cluster.kill(leader.node)
        cluster.run(0.01)
        self.assertEqual(outcome[1].outcome, "unknown")

    def test_forwarded_proposal_is_unknown_if_leader_is_silent(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        cluster.run(0.1)
        follower = others(cluster, leader)[0]
        cluster.delay_s = lambda lane, frame: 1e9 if leader.node in cluster.frames[-1][:2] else 0.001
        outcome = cluster.propose(follower, b"x")
        cluster.until(lambda: outcome, 2.0)
        self.assertEqual(outcome[1].outcome, "unknown")
        self.assertNotIn(follower.group().leader, (0, leader.node))

    def test_duplicated_forward_is_appended_once(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        cluster.until(lambda: all(member.group().leader for member in cluster.running()))
        follower = others(cluster, leader)[0]
        cluster.call(follower.group().propose, b"once")

        (frame,) = [frame for *_, frame in cluster.frames if frame[0] == frames.PROPOSE]
        assert leader.groups is not None
        leader.groups.received(follower.node, frame)
        cluster.run(0.1)
        self.assertEqual(cluster.commands(leader.node), [b"once"])

    def test_failing_state_machine_stops_node(self):
        """Otherwise its state would diverge from that of the other members."""
        cluster = GroupCluster()
        leader = cluster.elect()
        leader.machines[1].apply = lambda entries: []
        cluster.propose(leader, b"x")
        cluster.until(lambda: leader.fatal)

    def test_stop_fails_pending_and_later_requests(self):
        cluster = GroupCluster()
        member = cluster[1]
        outcome = cluster.propose(member, b"x")
        assert member.groups is not None
        member.groups.stop()
        self.assertIsInstance(outcome[1], Unavailable)
        self.assertIsInstance(self.assertRaises(Unavailable, cluster.call, member.group().propose, b"y"), RelayError)

    def test_writes_completing_after_stop_are_ignored(self) -> None:
        cluster = GroupCluster()
        member = cluster.elect()
        cluster.cut(member.node, others(cluster, member)[0].node)
        cluster.run(0.1)
        member.log.on_work = lambda: None  # stall the disk write that the majority depends on
        outcome = cluster.propose(member, b"late")
        cluster.run(0.02)

        assert member.groups is not None
        member.groups.stop()
        self.assertEqual(outcome[1].outcome, "unknown")

        while member.log.run_once():  # "late" becomes durable, and would be counted
            pass
        member.log.close()
        for other in others(cluster, member):
            cluster.cut(member.node, other.node)
        cluster.run(0.1)
        self.assertEqual(member.fatal, [])


class QuietTests(SynchronousTestCase):
    def heartbeats_during(self, cluster: GroupCluster, seconds: float) -> list[list[Heartbeat]]:
        before = len(cluster.frames)
        cluster.run(seconds)
        return [decode_heartbeats(frame) for *_, frame in cluster.frames[before:] if frame[0] == frames.HEARTBEATS]

    def test_heartbeats_are_coalesced_per_node(self):
        cluster = GroupCluster(numbers=range(1, 21), quiet_ticks=10_000, balance_ticks=10_000)
        for number in range(1, 21):
            cluster.elect(number)
        cluster.run(0.2)
        batches = self.heartbeats_during(cluster, 1.0)
        self.assertLessEqual(len(batches), 20 * 6 + 6, "one frame a tick for each pair")
        self.assertGreaterEqual(sum(len(batch) for batch in batches), 20 * 2 * 18, "and every group's beat in them")

    def test_idle_groups_stop_ticking(self):
        cluster = GroupCluster(numbers=range(1, 11), balance_ticks=10_000)
        cluster.run(3.0)
        for member in cluster.running():
            self.assertTrue(all(member.group(number).status().quiet for number in range(1, 11)))
            assert member.groups is not None
            self.assertEqual(member.groups.batcher.active, {})
        self.assertEqual({len(batch) for batch in self.heartbeats_during(cluster, 1.0)}, {0})

    def test_idle_group_holds_no_elections(self):
        cluster = GroupCluster()
        cluster.run(3.0)
        term = cluster[1].group().term
        cluster.run(20.0)
        self.assertEqual({member.group().term for member in cluster.running()}, {term})

    def test_proposal_wakes_idle_group(self):
        cluster = GroupCluster()
        for node in (1, 2, 3):
            cluster.run(3.0)
            self.assertTrue(cluster[node].group().status().quiet)
            cluster.call(cluster[node].group().propose, b"x")
        cluster.run(3.0)
        self.assertTrue(all(member.group().status().quiet for member in cluster.running()))

    def test_idle_group_replaces_dead_leader_quickly(self):
        cluster = GroupCluster()
        cluster.run(3.0)
        leader = cluster.elect()
        killed_at_s = cluster.clock.seconds()
        cluster.kill(leader.node)
        cluster.elect()
        self.assertLess(cluster.clock.seconds() - killed_at_s, 0.3)

    def test_idle_group_replaces_silent_leader(self):
        cluster = GroupCluster()
        cluster.run(3.0)
        leader = cluster.elect()
        cluster.delay_s = lambda lane, frame: 1e9 if cluster.frames[-1][0] == leader.node else 0.001
        cluster.until(lambda: any(member.group().leading for member in others(cluster, leader)), 2.0)

    def test_group_becomes_idle_with_one_node_down(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        gone = others(cluster, leader)[0].node
        cluster.kill(gone)
        cluster.call(leader.group().propose, b"x")
        cluster.run(3.0)
        self.assertTrue(leader.group().status().quiet)

        cluster.restart(gone)
        cluster.until(lambda: cluster.commands(gone) == [b"x"])


class LeaderTests(SynchronousTestCase):
    def test_transfer_keeps_concurrent_proposals(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        target = others(cluster, leader)[0]

        outcome = cluster.propose(leader, b"before")
        done: list[Any] = []
        leader.group().transfer(target.node, lambda result, error: done.append(error))
        after = cluster.propose(leader, b"after")
        cluster.until(lambda: done and outcome and after)
        self.assertEqual((done, outcome[1], after[1]), ([None], None, None))
        self.assertIs(cluster.leader(), target)

    def test_transfer_to_invalid_target_is_refused(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        for node in (leader.node, 9):
            self.assertRaises(Conflict, cluster.call, leader.group().transfer, node)
        follower = others(cluster, leader)[0]
        self.assertRaises(Unavailable, cluster.call, follower.group().transfer, 0)

    def test_stopping_node_transfers_all_leadership(self):
        cluster = GroupCluster(numbers=range(1, 7), balance_ticks=10_000)
        for number in range(1, 7):
            cluster.elect(number)
        leader = cluster.elect()

        done: list[bool] = []
        assert leader.groups is not None
        leader.groups.retire(lambda: done.append(True))
        cluster.until(lambda: done)
        self.assertFalse(any(leader.group(number).leading for number in range(1, 7)))
        for number in range(1, 7):
            self.assertIsNot(cluster.elect(number), leader)

    def test_node_without_successor_stops_anyway(self):
        cluster = GroupCluster(1)
        cluster.elect()
        done: list[bool] = []
        groups = cluster[1].groups
        assert groups is not None
        groups.retire(lambda: done.append(True))
        self.assertEqual(done, [True])

    def test_leadership_is_spread_evenly(self):
        cluster = GroupCluster(numbers=range(1, 13), balance_ticks=10)
        for node in (2, 3):
            cluster.kill(node)
            cluster.restart(node)
        cluster.run(8.0)
        led = [sum(member.group(number).leading for number in range(1, 13)) for member in cluster.running()]
        self.assertEqual(led, [4, 4, 4])

    def test_balancing_does_not_undo_a_transfer(self):
        numbers = range(1, 7)
        cluster = GroupCluster(numbers=numbers, balance_ticks=10)
        cluster.run(4.0)
        for transferred in (1, 6):
            leader = cluster.elect(transferred)
            target = others(cluster, leader)[0]
            cluster.call(leader.group(transferred).transfer, target.node)
            cluster.run(2.0)

            led = [number for number in numbers if target.group(number).leading]
            self.assertIn(transferred, led)
            self.assertEqual(len(led), 2)

    def test_retry_does_not_interrupt_a_slow_election(self):
        """The first candidate wins even if its votes take longer than the interval between attempts."""
        cluster = GroupCluster(election_ticks=100)
        leader = cluster.elect()
        cluster.run(0.1)
        candidate, voter = others(cluster, leader)
        raft = candidate.groups.batcher.replicas[1].raw.raft
        term = raft.term

        cluster.delay_s = lambda lane, frame: 0.065
        for member in (candidate, voter):
            cluster.cut(leader.node, member.node)
        voter.groups.batcher.replicas[1].raw.forget_leader()
        candidate.groups.unreachable(leader.node)
        cluster.run(0.4)
        self.assertEqual((raft.lead, raft.term), (candidate.node, term + 1))

    def test_campaigns_are_limited(self):
        """A flapping link triggers only one round of campaigns per election timeout."""
        cluster = GroupCluster()
        leader = cluster.elect()
        cluster.run(0.1)
        follower = others(cluster, leader)[0]
        groups = follower.groups
        assert groups is not None

        for _ in range(10):
            groups.unreachable(leader.node)
            cluster.run(0.01)
            groups.batcher.replicas[1].raw.raft.lead = leader.node
        self.assertLessEqual(groups.failover.started, groups.options.campaigns)
