"""Tests for Raft groups during membership changes, snapshots, and disk and link failures."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.links import frames
from relay.cluster.links.frames import SNAPSHOT, URGENT, Heartbeat, decode_chunk, encode_raft, raft_part
from relay.cluster.raft.codec import encode_message
from relay.cluster.raft.types import MSG_APP_RESP, MSG_HEARTBEAT, MSG_PROP, MSG_READ_INDEX, Entry, Message
from relay.errors import Conflict, DeadlineExceeded, Full, RemoteProtocolError, Unavailable
from relay.test.support.clusters.group_cluster import GroupCluster, Member, others


def last_index(member: Member) -> int:
    """The last entry that the core of ``member`` has, durable or not."""
    return member.group().status().last


class MajorityGuardTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = GroupCluster(4, founders=3)
        self.leader = self.cluster.elect()
        self.cluster.run(0.1)
        self.live, self.lost = sorted({1, 2, 3} - {self.leader.node})

    def remove(self, node, **options):
        return self.cluster.call(partial(self.leader.group().remove, **options), node)

    def silence(self, node, seconds):
        """Drop the frames between the leader and ``node``, without telling either that the link is down."""
        self.cluster.cuts.add(frozenset((self.leader.node, node)))
        self.cluster.run(seconds)

    def test_live_voter_is_not_removed_while_another_is_down(self):
        self.cluster.kill(self.lost)
        self.cluster.run(0.1)
        error = self.assertRaises(Conflict, self.remove, self.live)
        self.assertIn(f"unreachable: node {self.lost}", str(error))
        self.assertTrue(error.temporary)
        self.assertEqual(self.leader.group().status().voters, (1, 2, 3))

    def test_leader_is_not_removed_while_another_voter_is_down(self):
        self.cluster.kill(self.lost)
        self.cluster.run(0.1)
        self.assertRaises(Conflict, self.remove, self.leader.node)

    def test_dead_voter_is_removed(self):
        self.cluster.kill(self.lost)
        self.cluster.run(0.1)
        self.assertNotIn(self.lost, self.remove(self.lost).voters)

    def test_forced_removal_is_not_checked(self):
        self.cluster.kill(self.lost)
        self.cluster.run(0.1)
        self.assertNotIn(self.live, self.remove(self.live, force=True).voters)

    def test_learner_does_not_make_up_the_majority(self):
        self.cluster.call(self.leader.group().add_learner, 4)
        self.cluster.kill(self.lost)
        self.cluster.run(0.5)
        self.assertRaises(Conflict, self.remove, self.live)

    def test_learner_is_removed_while_a_voter_is_down(self):
        self.cluster.call(self.leader.group().add_learner, 4)
        self.cluster.kill(self.lost)
        self.cluster.run(0.5)
        self.assertEqual(self.remove(4).learners, ())

    def test_voter_that_has_long_been_silent_does_not_count(self):
        self.silence(self.lost, 4)
        self.assertRaises(Conflict, self.remove, self.live)

    def test_voter_that_is_briefly_silent_still_counts(self):
        self.silence(self.lost, 1)
        self.assertNotIn(self.live, self.remove(self.live).voters)


class MemberTests(SynchronousTestCase):
    def test_learner_catches_up_and_is_promoted(self):
        cluster = GroupCluster(4, founders=3)
        leader = cluster.elect()
        for number in range(5):
            cluster.call(leader.group().propose, b"%d" % number)
        members = cluster.call(leader.group().add_learner, 4)
        self.assertEqual((members.voters, members.learners), ((1, 2, 3), (4,)))
        cluster.until(lambda: cluster.commands(4) == cluster.commands(leader.node))
        self.assertEqual(cluster[4].machines[1].restored, 1)

        cluster.run(0.2)
        members = cluster.call(leader.group().promote, 4)
        self.assertEqual((members.voters, members.learners), ((1, 2, 3, 4), ()))
        cluster.call(cluster[4].group().propose, b"from the new one")

    def test_lagging_learner_is_not_promoted(self):
        cluster = GroupCluster(4, founders=3)
        leader = cluster.elect()
        cluster.kill(4)
        cluster.call(leader.group().add_learner, 4)
        error = self.assertRaises(Conflict, cluster.call, leader.group().promote, 4)
        self.assertTrue(error.temporary)

    def test_learner_does_not_count(self):
        cluster = GroupCluster(4, founders=3, request_ticks=20)
        leader = cluster.elect()
        cluster.call(leader.group().add_learner, 4)
        cluster.until(lambda: 4 in cluster[4].group().status().learners)
        for node in (1, 2, 3):
            if node != leader.node:
                cluster.kill(node)
        self.assertRaises(DeadlineExceeded, cluster.call, leader.group().propose, b"x")

    def test_learner_forgets_a_reachable_leader_that_has_lost_its_majority(self):
        cluster = GroupCluster(4, founders=3)
        leader = cluster.elect()
        cluster.call(leader.group().add_learner, 4)
        cluster.run(10)
        self.assertEqual(cluster[4].group().leader, leader.node)

        others = {1, 2, 3} - {leader.node}
        for node in others:
            cluster.kill(node)
        cluster.run(10)
        self.assertFalse(cluster[4].group().leader)

        for node in others:
            cluster.restart(node)
        cluster.until(lambda: cluster[4].group().leader)

    def test_learner_that_wakes_alone_keeps_the_leader_of_a_quiet_group(self):
        cluster = GroupCluster(4, founders=3)
        leader = cluster.elect()
        cluster.call(leader.group().add_learner, 4)
        learner = cluster[4].groups.replicas[1]
        cluster.until(lambda: learner.quiet)
        learner.wake()
        for _ in range(100):
            cluster.run(0.1)
            self.assertEqual(cluster[4].group().leader, leader.node)
        self.assertTrue(learner.quiet)

    def test_removed_leader_keeps_running_other_groups(self):
        """The removal commits while the leader's own disk write is still pending."""
        cluster = GroupCluster()
        leader = cluster.elect()
        cluster.call(leader.group().propose, b"first")
        removed: list[Any] = []
        leader.group().remove(leader.node, lambda result, error: removed.append((result, error)))
        log = leader.log.group(1)
        cluster.until(lambda: log.last_index() == last_index(leader))

        write_soon = leader.log.on_work
        leader.log.on_work = lambda: None
        cluster.propose(leader, b"behind the removal")
        cluster.until(lambda: removed)

        leader.log.on_work = write_soon
        write_soon()
        cluster.run(0.05)
        self.assertEqual(leader.fatal, [])
        self.assertNotIn(leader.node, removed[0][0].voters)

    def test_any_member_can_be_removed_including_leader(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        members = cluster.call(leader.group().remove, leader.node)
        self.assertEqual(members.voters, tuple(member.node for member in others(cluster, leader)))
        cluster.until(lambda: cluster.leader() not in (None, leader))

    def test_invalid_membership_changes_are_refused(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        cluster.run(0.1)
        follower = others(cluster, leader)[0]
        self.assertRaises(Unavailable, cluster.call, follower.group().add_learner, 4)
        self.assertRaises(Conflict, cluster.call, leader.group().add_learner, 2)
        self.assertRaises(Conflict, cluster.call, leader.group().promote, 2)
        self.assertRaises(Conflict, cluster.call, leader.group().remove, 4)
        leader.group().add_learner(4, lambda result, error: None)
        self.assertRaises(Conflict, cluster.call, leader.group().add_learner, 5)

    def test_change_over_uncommitted_limit_is_refused(self):
        cluster = GroupCluster(uncommitted_bytes_max=1000)
        leader = cluster.elect()
        cluster.run(0.1)
        for other in others(cluster, leader):
            cluster.cut(leader.node, other.node)
        cluster.propose(leader, b"x" * 1000)
        cluster.run(0.01)
        refused: list[Any] = []
        leader.group().add_learner(4, lambda result, error: refused.append(error))
        cluster.until(lambda: refused)
        self.assertIsInstance(refused[0], Unavailable)
        self.assertEqual((refused[0].outcome, leader.fatal), ("not_done", []))


class SnapshotTests(SynchronousTestCase):
    def fill(self, cluster: GroupCluster, member: Member, count: int) -> None:
        outcomes = [cluster.propose(member, b"%05d" % number + b"x" * 500) for number in range(count)]
        cluster.until(lambda: all(outcomes))

    def test_log_is_compacted_by_size(self):
        """The log is truncated at the older of two snapshots, and a restart loads the newer one."""
        cluster = GroupCluster(snapshot_log_bytes=20_000)
        leader = cluster.elect()
        for _ in range(4):
            self.fill(cluster, leader, 50)
            cluster.run(0.5)
        status = leader.group().status()
        self.assertGreater(status.snapshot, 100)
        self.assertGreater(status.first, 50)
        self.assertLessEqual(status.first - 1, status.snapshot)

        node = leader.node
        before = list(cluster.commands(node))
        cluster.kill(node)
        cluster.restart(node)
        self.assertEqual(cluster[node].machines[1].restored, 1)
        cluster.until(lambda: cluster.commands(node) == before)

    def test_requested_snapshot_reports_its_index(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        self.fill(cluster, leader, 3)
        index = cluster.call(leader.group().take_snapshot)
        self.assertEqual(index, leader.group().applied)
        self.assertEqual(cluster.call(leader.group().take_snapshot), index)

    def test_snapshot_fails_on_full_disk(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        self.fill(cluster, leader, 3)
        capacity = leader.disk.capacity_bytes
        leader.disk.capacity_bytes = 0
        self.assertRaises(Full, cluster.call, leader.group().take_snapshot)

        leader.disk.capacity_bytes = capacity
        self.assertEqual(cluster.call(leader.group().take_snapshot), leader.group().applied)

    def test_failing_state_machine_snapshot_stops_node(self):
        cluster = GroupCluster()
        leader = cluster.elect()
        self.fill(cluster, leader, 3)

        def broken() -> Iterator[bytes]:
            yield b"one"
            raise ValueError("no more")

        leader.machines[1].snapshot = broken
        leader.group().take_snapshot(lambda index, error: None)
        cluster.until(lambda: leader.fatal)

    def with_lagging_follower(self, **options: Any) -> tuple[GroupCluster, Member, Member]:
        """A cluster with a follower that needs a snapshot of 200 kB as soon as it comes back."""
        cluster = GroupCluster(snapshot_log_bytes=30_000, snapshot_chunk_bytes=4096, **options)
        leader = cluster.elect()
        follower = others(cluster, leader)[0]
        cluster.kill(follower.node)
        for _ in range(4):
            self.fill(cluster, leader, 100)
            cluster.run(0.5)
        return cluster, leader, follower

    def test_snapshot_transfer_does_not_delay_heartbeats(self):
        cluster, leader, follower = self.with_lagging_follower()
        term = leader.group().term
        cluster.delay_s = lambda lane, frame: 0.05 if lane == SNAPSHOT else 0.001
        cluster.restart(follower.node)

        first = len(cluster.frames)
        committed = 0
        while not follower.machines[1].restored:
            cluster.call(leader.group().propose, b"meanwhile")
            committed += 1
            self.assertLess(committed, 10_000)

        sent = [(lane, frame) for source, node, lane, frame in cluster.frames[first:] if node == follower.node]
        chunks = [number for number, (lane, _) in enumerate(sent) if lane == SNAPSHOT]
        self.assertGreater(len(chunks), 20)
        urgent = [number for number, (lane, _) in enumerate(sent) if lane == URGENT]
        self.assertTrue([number for number in urgent if chunks[0] < number < chunks[-1]])
        self.assertGreater(committed, 20)
        self.assertEqual(follower.machines[1].restored, 1)
        self.assertEqual(leader.group().term, term)

    def test_chunks_in_flight_are_limited(self):
        cluster, _, follower = self.with_lagging_follower(snapshot_window=3)
        cluster.delay_s = lambda lane, frame: 0.2 if lane == SNAPSHOT else 0.001
        cluster.restart(follower.node)
        first = len(cluster.frames)
        cluster.until(lambda: [sent for sent in cluster.frames[first:] if sent[2] == SNAPSHOT])
        cluster.run(0.1)
        self.assertEqual(len([sent for sent in cluster.frames[first:] if sent[2] == SNAPSHOT]), 3)

    def test_interrupted_snapshot_is_resent(self):
        cluster, leader, follower = self.with_lagging_follower()
        cluster.delay_s = lambda lane, frame: 0.02 if lane == SNAPSHOT else 0.001
        cluster.restart(follower.node)
        first = len(cluster.frames)
        cluster.until(lambda: len([sent for sent in cluster.frames[first:] if sent[2] == SNAPSHOT]) > 10)

        cluster.cut(leader.node, follower.node)
        cluster.restore_link(leader.node, follower.node)
        cluster.until(lambda: cluster.commands(follower.node) == cluster.commands(leader.node))
        numbers = [decode_chunk(frame).number for *_, lane, frame in cluster.frames[first:] if lane == SNAPSHOT]
        self.assertEqual(numbers.count(0), 2)
        cluster.run(0.1)
        assert leader.groups is not None and follower.groups is not None
        self.assertEqual((leader.groups.batcher.sending, follower.groups.batcher.receiving), (0, 0))

    def test_snapshot_is_resent_after_receiver_crash(self):
        cluster, leader, follower = self.with_lagging_follower()
        cluster.delay_s = lambda lane, frame: 0.02 if lane == SNAPSHOT else 0.001
        cluster.restart(follower.node)
        first = len(cluster.frames)
        cluster.until(lambda: len([sent for sent in cluster.frames[first:] if sent[2] == SNAPSHOT]) > 10)
        cluster.kill(follower.node)
        cluster.restart(follower.node)
        cluster.until(lambda: cluster.commands(follower.node) == cluster.commands(leader.node))

    def test_older_snapshot_does_not_replace_newer(self):
        """The follower is still taking its own snapshot when the leader's newer one arrives."""
        cluster, leader, follower = self.with_lagging_follower()
        cluster.restart(follower.node)
        builder = follower.groups.snapshots[1].builder
        background = follower.groups.batcher.stores.background
        self.fill(cluster, leader, 1)

        slow: list[Any] = []
        object.__setattr__(builder._stores, "background", lambda work, done: slow.append((work, done)))
        builder.take()
        self.assertEqual(len(slow), 1)

        object.__setattr__(builder._stores, "background", background)
        cluster.until(lambda: cluster.commands(follower.node) == cluster.commands(leader.node))
        newest = builder.newest_index
        self.assertGreater(newest, 100)

        for work, done in slow:
            background(work, done)
        cluster.run(1.0)
        self.assertEqual(builder.newest_index, newest)
        self.assertIsNone(builder._waiters)

    def test_invalid_chunks_are_ignored_or_rejected(self):
        cluster = GroupCluster()
        cluster.elect()
        groups = cluster[1].groups
        assert groups is not None
        groups.received(2, frames.encode_chunk(frames.SnapshotChunk(1, 5, 1, 3, False, b"", b"x")))
        first = frames.encode_chunk(
            frames.SnapshotChunk(1, 5, 1, 0, False, encode_message(Message(MSG_APP_RESP, 1, 2)), b"x")
        )
        self.assertRaises(RemoteProtocolError, groups.received, 2, first)


class DiskTests(SynchronousTestCase):
    def test_proposals_wait_while_log_is_full(self):
        cluster = GroupCluster(1)
        leader = cluster.elect()
        log = leader.log
        real_submit = log.submit
        refused: list[object] = []

        def submit(writes: Any, done: Any = None, *, must_sync: bool = True) -> None:
            refused.append(writes)
            raise Full

        log.submit = submit  # type: ignore[method-assign]  # a full log
        first = cluster.propose(leader, b"first")
        cluster.run(0.2)
        second = cluster.propose(leader, b"second")
        cluster.run(0.2)
        self.assertEqual((first, second), ([], []))
        self.assertTrue(refused)

        log.submit = real_submit  # type: ignore[method-assign]  # there is room again
        cluster.until(lambda: first and second)
        self.assertEqual((first, second), ([1, None], [2, None]))

    def test_leader_with_full_disk_hands_over(self):
        cluster = GroupCluster()
        full = cluster.elect()
        cluster.run(1.0)
        full.disk.capacity_bytes = 0
        for number in range(200):
            cluster.propose(full, bytes([number]) * 30_000)
            cluster.run(0.02)
            if full.log.disk_full is not None and not full.group().leading:
                break

        other = cluster.until(
            lambda: next((member for member in others(cluster, full) if member.group().leading), None)
        )
        outcome = cluster.propose(other, b"on")
        cluster.until(lambda: outcome)
        self.assertIsNone(outcome[1])

        full.disk.capacity_bytes = 1 << 28
        full.log.maintain()
        cluster.until(lambda: cluster.commands(full.node) == cluster.commands(other.node))

    def test_failed_log_stops_the_node(self):
        cluster = GroupCluster(1)
        leader = cluster.elect()
        cluster.run(0.5)
        leader.log.fail(OSError("fdatasync"))
        outcome = cluster.propose(leader, b"x")
        cluster.until(lambda: len(leader.fatal) > 1)
        cluster.run(1.0)
        self.assertEqual(outcome, [])


class InboundTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = GroupCluster()
        self.groups = self.cluster[1].groups
        assert self.groups is not None

    def test_wrong_sender_ends_link(self):
        assert self.groups is not None
        for message in (
            Message(MSG_APP_RESP, 1, 3, 5),
            Message(MSG_APP_RESP, 2, 2, 5),
            Message(MSG_HEARTBEAT, 1, 2, 5),
            Message(MSG_PROP, 1, 2, entries=(Entry(data=b"x"),)),
            Message(MSG_READ_INDEX, 1, 2),
        ):
            frame = encode_raft([raft_part(1, encode_message(message))])
            self.assertRaises(RemoteProtocolError, self.groups.received, 2, frame)

    def test_unknown_group_is_counted_and_ignored(self):
        assert self.groups is not None
        self.groups.received(2, encode_raft([raft_part(77, encode_message(Message(MSG_APP_RESP, 1, 2, 5)))]))
        self.groups.received(2, frames.encode_heartbeats([Heartbeat(77, 1, 0, b"", False)]))
        self.assertEqual(self.groups.inbound.unknown_group_count, 2)

    @given(st.integers(0, 9), st.binary(max_size=64))
    def test_garbage_never_stops_node(self, kind: int, rest: bytes) -> None:
        groups = FUZZED_NODE.groups
        assert groups is not None
        with contextlib.suppress(RemoteProtocolError):
            groups.received(2, bytes([kind]) + rest if kind else rest)
        self.assertEqual(FUZZED_NODE.fatal, [])


FUZZED_NODE = GroupCluster()[1]
"""The node that all Hypothesis examples share."""
