"""Tests for linearizable reads with ReadIndex, which need no log entry (Raft thesis, section 6.4)."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.raft.read_only import ReadOnly
from relay.cluster.raft.types import (
    FOLLOWER,
    MSG_APP,
    MSG_APP_RESP,
    MSG_HEARTBEAT,
    MSG_HEARTBEAT_RESP,
    MSG_READ_INDEX,
    MSG_READ_INDEX_RESP,
    READ_ONLY_LEASE_BASED,
    REMOVE_NODE,
    ConfChange,
    Entry,
    Message,
    ReadState,
)
from relay.test.support.clusters.raft_cluster import Cluster, Member, entries, stored, without


class ReadIndexTests(SynchronousTestCase):
    def test_a_read_waits_for_a_round_of_heartbeats(self) -> None:
        cluster = Cluster()
        leader = cluster.elect(1)
        leader.raw.read_index(b"r")
        cluster.collect()
        self.assertEqual(leader.reads, [])
        self.assertEqual([message.type for message in cluster.network], [MSG_HEARTBEAT, MSG_HEARTBEAT])
        cluster.settle(without(3))
        self.assertEqual(leader.reads, [ReadState(1, b"r")])

    def test_without_a_majority_there_is_no_answer(self) -> None:
        """A leader that was cut off cannot tell whether it was deposed."""
        cluster = Cluster(5)
        leader = cluster.elect(1)
        leader.raw.read_index(b"r")
        cluster.settle(without(3, 4, 5))
        self.assertEqual(leader.reads, [])

    def test_a_deposed_leader_forgets_its_reads(self) -> None:
        cluster = Cluster()
        leader = cluster.elect(1)
        leader.raw.read_index(b"r")
        answers = [
            Message(MSG_HEARTBEAT_RESP, to=1, from_=message.to, term=1, context=message.context)
            for message in leader.handle()
        ]
        leader.raw.step(Message(MSG_APP, to=1, from_=2, term=2))
        for answer in answers:
            leader.raw.step(answer)
        leader.handle()
        self.assertEqual((leader.raw.raft.role, leader.reads), (FOLLOWER, []))

    def test_a_leader_elected_again_has_forgotten_them_too(self) -> None:
        """Reads from an earlier term may already have been stale when they arrived."""
        cluster = Cluster()
        leader = cluster.elect(1)
        leader.raw.read_index(b"old")
        leader.handle()
        cluster.elect(2)
        cluster.elect(1)
        leader.raw.read_index(b"new")
        cluster.settle()
        self.assertEqual([read.request_ctx for read in leader.reads], [b"new"])

    def test_a_new_leader_first_commits_in_its_term(self) -> None:
        """Until then, its commit index may be lower than one that the previous leader acknowledged."""
        cluster = Cluster(storages={node: stored(entries(1, 1), term=1) for node in (1, 2, 3)})
        leader = cluster[1]
        leader.raw.campaign()
        cluster.settle(lambda message: message.type != MSG_APP)
        leader.raw.read_index(b"r")
        cluster.settle(lambda message: message.type != MSG_APP)
        self.assertEqual(leader.reads, [])

        cluster.tick()
        cluster.settle()
        self.assertEqual(leader.reads, [ReadState(3, b"r")])

    def test_a_lone_voter_too_first_commits_in_its_term(self) -> None:
        """Removed members may have committed more than the remaining voter knows."""
        member = Member(1, stored(entries(1, 1, 1), term=1, commit=1, voters=(1,)))
        member.raw.campaign()
        member.handle_one()
        member.raw.read_index(b"early")
        self.assertEqual(member.raw.raft.read_states, [])
        member.handle()
        self.assertEqual(member.reads, [ReadState(4, b"early")])

        member.raw.read_index(b"late")
        member.handle()
        self.assertEqual(member.reads[1:], [ReadState(4, b"late")])

    def test_a_follower_asks_the_leader(self) -> None:
        cluster = Cluster()
        cluster.elect(1)
        cluster[3].raw.read_index(b"r")
        cluster.settle()
        self.assertEqual((cluster[3].reads, cluster[1].reads), ([ReadState(1, b"r")], []))

    def test_without_a_leader_a_read_is_lost(self) -> None:
        member = Member(1, stored(term=1))
        member.raw.read_index(b"r")
        self.assertEqual(member.handle(), [])

    def test_one_round_confirms_all_reads_before_it(self) -> None:
        cluster = Cluster()
        leader = cluster.elect(1)
        for name in (b"a", b"b"):
            leader.raw.read_index(name)
        leader.handle()
        leader.raw.propose(b"x")
        cluster.settle()
        self.assertEqual(leader.data, [b"x"])

        leader.raw.read_index(b"c")
        heartbeats = [message for message in leader.handle() if message.type == MSG_HEARTBEAT and message.to == 2]
        leader.raw.step(Message(MSG_HEARTBEAT_RESP, to=1, from_=2, term=1, context=heartbeats[-1].context))
        leader.handle()
        self.assertEqual(leader.reads, [ReadState(1, b"a"), ReadState(1, b"b"), ReadState(2, b"c")])

    def test_a_periodic_heartbeat_asks_again(self) -> None:
        cluster = Cluster()
        leader = cluster.elect(1)
        leader.raw.read_index(b"r")
        leader.handle()
        cluster.tick()
        cluster.settle()
        self.assertEqual(leader.reads, [ReadState(1, b"r")])

    def test_a_late_answer_confirms_only_what_was_asked(self) -> None:
        """A response to an old heartbeat does not confirm a later read that has the same context."""
        cluster = Cluster()
        leader = cluster.elect(1)
        leader.raw.read_index(b"same")
        first = [message for message in leader.handle() if message.to == 2]
        late = Message(MSG_HEARTBEAT_RESP, to=1, from_=2, term=1, context=first[-1].context)
        leader.raw.step(late)
        leader.raw.read_index(b"same")
        leader.raw.step(late)
        leader.handle()
        self.assertEqual(leader.reads, [ReadState(1, b"same")])

    def test_a_learner_confirms_nothing(self) -> None:
        cluster = Cluster(storages={node: stored(voters=(1, 2), learners=(3,)) for node in (1, 2, 3)})
        leader = cluster.elect(1)
        leader.raw.read_index(b"r")
        cluster.settle(without(2))
        self.assertEqual(leader.reads, [])

    def test_lease_based_reads_trust_the_clock(self) -> None:
        cluster = Cluster(check_quorum=True, read_only=READ_ONLY_LEASE_BASED)
        leader = cluster.elect(1)
        leader.raw.read_index(b"r")
        self.assertEqual([message.type for message in leader.handle()], [])
        self.assertEqual(leader.reads, [ReadState(1, b"r")])

        leader.raw.step(Message(MSG_READ_INDEX, to=1, from_=2, entries=(Entry(data=b"f"),)))
        (answer,) = leader.handle()
        self.assertEqual((answer.type, answer.to, answer.index), (MSG_READ_INDEX_RESP, 2, 1))

    def test_a_malformed_answer_is_ignored(self) -> None:
        member = Member(1, stored(term=1))
        member.raw.step(Message(MSG_READ_INDEX_RESP, to=1, from_=2, term=1, log_term=0, index=5))
        member.handle()
        self.assertEqual(member.reads, [])

    def test_a_read_at_the_last_voter_left(self) -> None:
        """A single voter needs no round of heartbeats."""
        cluster = Cluster(2)
        leader = cluster.elect(1)
        leader.raw.propose_conf_change(ConfChange(REMOVE_NODE, 2))
        cluster.settle()
        self.assertTrue(leader.raw.raft.is_singleton())
        leader.raw.read_index(b"r")
        leader.handle()
        self.assertEqual(leader.reads, [ReadState(2, b"r")])


class LimitTests(SynchronousTestCase):
    """Waiting reads over ``waiting_reads_max`` are dropped."""

    def test_reads_that_wait_for_heartbeats(self) -> None:
        cluster = Cluster(waiting_reads_max=2)
        leader = cluster.elect(1)
        for name in (b"a", b"b", b"c"):
            leader.raw.read_index(name)
        cluster.settle()
        self.assertEqual([read.request_ctx for read in leader.reads], [b"a", b"b"])

    def test_reads_that_wait_for_the_term(self) -> None:
        cluster = Cluster(waiting_reads_max=2)
        leader = cluster[1]
        leader.raw.campaign()
        cluster.settle(lambda message: message.type not in (MSG_APP, MSG_APP_RESP))
        for name in (b"a", b"b", b"c"):
            leader.raw.read_index(name)
        cluster.tick()
        cluster.settle()
        self.assertEqual([read.request_ctx for read in leader.reads], [b"a", b"b"])


class ReadOnlyTests(SynchronousTestCase):
    def test_context_confirms_all_earlier_reads(self) -> None:
        reads = ReadOnly(10)
        self.assertEqual(reads.context(), b"")
        requests = [Message(MSG_READ_INDEX, index=number) for number in range(3)]
        contexts = []
        for index, request in enumerate(requests):
            self.assertTrue(reads.add(request, index))
            contexts.append(reads.context())

        reads.acknowledge(1, contexts[2])
        reads.acknowledge(2, contexts[1])
        reads.acknowledge(2, contexts[0])
        self.assertEqual(reads.advance({1, 2, 3}, ()), [(requests[0], 0), (requests[1], 1)])
        self.assertEqual(reads.advance({1, 2, 3}, ()), [])

        reads.acknowledge(3, contexts[2])
        self.assertEqual(reads.advance({1, 2, 3}, {4}), [])
        self.assertEqual(reads.advance({1, 2, 3}, ()), [(requests[2], 2)])
        self.assertEqual(reads.context(), b"")

    def test_other_contexts_are_ignored(self) -> None:
        reads = ReadOnly(10)
        reads.add(Message(MSG_READ_INDEX), 1)
        for context in (b"", b"x", b"123456789"):
            reads.acknowledge(1, context)
        self.assertEqual(reads.advance({1}, ()), [])
