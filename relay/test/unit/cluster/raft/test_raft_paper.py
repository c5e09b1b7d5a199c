"""Tests for the Raft paper's claims about terms, elections and replication (sections 5.1 to 5.3).

The paper is "In Search of an Understandable Consensus Algorithm (Extended Version)", Ongaro and Ousterhout, 2014.
"""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.raft.types import (
    CANDIDATE,
    FOLLOWER,
    LEADER,
    MSG_APP,
    MSG_APP_RESP,
    MSG_HEARTBEAT,
    MSG_VOTE,
    MSG_VOTE_RESP,
    NONE,
    Entry,
    Message,
)
from relay.test.support.clusters.raft_cluster import Cluster, Member, entries, stored, without


def follower(term: int = 1, **options: int) -> Member:
    """Node 1 of three, in ``term``."""
    return Member(1, stored(term=term), **options)


def candidate(**options: int) -> Member:
    """Node 1 of three, campaigning in term 2."""
    member = follower(**options)
    member.raw.campaign()
    member.handle()
    return member


def leader(**options: int) -> Member:
    """Node 1 of three, leading term 2 with its first entry not yet acknowledged."""
    member = candidate(**options)
    member.raw.step(Message(MSG_VOTE_RESP, to=1, from_=2, term=2))
    member.handle()
    assert member.raw.raft.role == LEADER
    return member


class TermTests(SynchronousTestCase):
    """5.1: terms act as a logical clock."""

    def test_a_later_term_is_taken_over(self) -> None:
        for member in (follower(), candidate(), leader()):
            member.raw.step(Message(MSG_APP, to=1, from_=2, term=9))
            self.assertEqual((member.raw.raft.term, member.raw.raft.role), (9, FOLLOWER))
            self.assertEqual(member.raw.raft.lead, 2)

    def test_a_candidate_or_leader_of_the_past_steps_down(self) -> None:
        for member in (candidate(), leader()):
            member.raw.step(Message(MSG_VOTE_RESP, to=1, from_=3, term=5, reject=True))
            raft = member.raw.raft
            self.assertEqual((raft.role, raft.term, raft.vote, raft.lead), (FOLLOWER, 5, NONE, NONE))

    def test_a_stale_request_is_refused(self) -> None:
        member = follower(term=3)
        member.raw.step(Message(MSG_APP, to=1, from_=2, term=2, log_term=0, index=0, entries=entries(2)))
        self.assertEqual(member.handle(), [])
        self.assertEqual((member.raw.raft.log.last_index, member.raw.raft.lead, member.raw.raft.term), (0, NONE, 3))

    def test_a_server_starts_as_a_follower(self) -> None:
        raft = follower(term=7).raw.raft
        self.assertEqual((raft.role, raft.term, raft.lead), (FOLLOWER, 7, NONE))


class ElectionTests(SynchronousTestCase):
    """5.2: leader election."""

    def test_a_leader_sends_heartbeats(self) -> None:
        member = leader(heartbeat_tick=3)
        for _ in range(2):
            member.raw.tick()
        self.assertEqual(member.handle(), [])
        member.raw.tick()
        self.assertEqual(
            [(message.type, message.to, message.term, message.entries) for message in member.handle()],
            [(MSG_HEARTBEAT, 2, 2, ()), (MSG_HEARTBEAT, 3, 2, ())],
        )

    def test_silence_starts_an_election(self) -> None:
        member = follower()
        for _ in range(9):
            member.raw.tick()
        self.assertEqual(member.raw.raft.role, FOLLOWER)
        member.raw.tick()
        raft = member.raw.raft
        self.assertEqual((raft.role, raft.term, raft.vote), (CANDIDATE, 2, 1))

    def test_a_candidate_asks_everybody(self) -> None:
        member = Member(1, stored(entries(1, 1, 4), term=4))
        member.raw.campaign()
        sent = member.handle()
        self.assertEqual(
            [(message.type, message.to, message.term, message.log_term, message.index) for message in sent],
            [(MSG_VOTE, 2, 5, 4, 3), (MSG_VOTE, 3, 5, 4, 3)],
        )
        self.assertEqual(member.storage.initial_state()[0].vote, 1)

    def test_a_campaign_without_result_begins_again(self) -> None:
        member = candidate()
        for _ in range(10):
            member.raw.tick()
        self.assertEqual((member.raw.raft.role, member.raw.raft.term), (CANDIDATE, 3))
        self.assertEqual({message.type for message in member.handle()}, {MSG_VOTE})

    def test_a_majority_wins(self) -> None:
        """Votes of a majority of all servers, not only of those that answer, make a leader."""
        for size, supporters, won in (
            (1, (), True),
            (3, (2,), True),
            (3, (), False),
            (5, (2, 3), True),
            (5, (2,), False),
        ):
            member = Member(1, stored(voters=range(1, size + 1)))
            member.raw.campaign()
            member.handle()
            for node in supporters:
                member.raw.step(Message(MSG_VOTE_RESP, to=1, from_=node, term=1))
            self.assertEqual(member.raw.raft.role == LEADER, won, (size, supporters))

    def test_a_lost_election_ends_the_candidacy(self) -> None:
        member = Member(1, stored(voters=range(1, 6)))
        member.raw.campaign()
        member.handle()
        for node in (2, 3, 4):
            self.assertEqual(member.raw.raft.role, CANDIDATE)
            member.raw.step(Message(MSG_VOTE_RESP, to=1, from_=node, term=1, reject=True))
        self.assertEqual((member.raw.raft.role, member.raw.raft.term), (FOLLOWER, 1))

    def test_a_repeated_vote_counts_once(self) -> None:
        member = Member(1, stored(voters=range(1, 6)))
        member.raw.campaign()
        member.handle()
        for _ in range(3):
            member.raw.step(Message(MSG_VOTE_RESP, to=1, from_=2, term=1))
        self.assertEqual(member.raw.raft.role, CANDIDATE)

    def test_one_vote_a_term(self) -> None:
        for vote, candidate_id, granted in (
            (NONE, 2, True),
            (NONE, 3, True),
            (2, 2, True),
            (3, 3, True),
            (2, 3, False),
        ):
            member = Member(1, stored(term=1, vote=vote))
            member.raw.step(Message(MSG_VOTE, to=1, from_=candidate_id, term=1))
            (answer,) = member.handle()
            self.assertEqual((answer.type, answer.to, answer.reject), (MSG_VOTE_RESP, candidate_id, not granted))

    def test_a_vote_is_free_again_in_the_next_term(self) -> None:
        member = Member(1, stored(term=1, vote=2))
        member.raw.step(Message(MSG_VOTE, to=1, from_=3, term=2))
        (answer,) = member.handle()
        self.assertEqual((answer.reject, answer.term, member.raw.raft.vote), (False, 2, 3))

    def test_no_vote_in_a_term_that_has_a_leader(self) -> None:
        member = follower(term=3)
        member.raw.step(Message(MSG_HEARTBEAT, to=1, from_=2, term=3))
        member.handle()
        member.raw.step(Message(MSG_VOTE, to=1, from_=3, term=3))
        (answer,) = member.handle()
        self.assertEqual((answer.reject, member.raw.raft.vote), (True, NONE))

    def test_a_candidate_follows_the_leader_of_its_term(self) -> None:
        for term in (2, 5):
            member = candidate()
            member.raw.step(Message(MSG_HEARTBEAT, to=1, from_=3, term=term))
            self.assertEqual((member.raw.raft.role, member.raw.raft.lead, member.raw.raft.term), (FOLLOWER, 3, term))

    def test_a_candidate_ignores_leaders_of_the_past(self) -> None:
        member = candidate()
        member.raw.step(Message(MSG_APP, to=1, from_=3, term=1))
        self.assertEqual((member.raw.raft.role, member.raw.raft.term), (CANDIDATE, 2))

    def test_timeouts_are_random(self) -> None:
        """Each timeout is drawn afresh from [t, 2t)."""
        drawn: list[int] = []

        def below(count: int) -> int:
            drawn.append(count)
            return 7

        member = Member(1, stored(term=1), random_below=below)
        self.assertEqual(member.raw.raft.randomized_election_timeout, 17)
        for _ in range(17):
            self.assertEqual(member.raw.raft.role, FOLLOWER)
            member.raw.tick()
        self.assertEqual(member.raw.raft.role, CANDIDATE)
        self.assertEqual(set(drawn), {10})
        self.assertGreaterEqual(len(drawn), 2)

    def test_hearing_the_leader_puts_the_election_off(self) -> None:
        member = follower()
        for _ in range(5):
            for _ in range(9):
                member.raw.tick()
            member.raw.step(Message(MSG_HEARTBEAT, to=1, from_=2, term=1))
        self.assertEqual((member.raw.raft.role, member.raw.raft.term), (FOLLOWER, 1))

    def test_a_vote_puts_the_own_campaign_off(self) -> None:
        """Granting a vote resets the election timer (figure 2, rules for followers); refusing one does not."""
        for log_term, role in ((1, FOLLOWER), (0, CANDIDATE)):
            member = Member(1, stored(entries(1), term=1))
            for _ in range(9):
                member.raw.tick()
            member.raw.step(Message(MSG_VOTE, to=1, from_=2, term=1, log_term=log_term, index=1))
            member.raw.tick()
            self.assertEqual(member.raw.raft.role, role)

    def test_at_most_one_leader_a_term(self) -> None:
        """Election safety (figure 3): two candidates of one term cannot both win."""
        cluster = Cluster(5)
        cluster[1].raw.campaign()
        cluster[2].raw.campaign()
        cluster.settle()
        self.assertEqual({member.raw.raft.term for member in cluster.members.values()}, {1})
        self.assertEqual(len(cluster.leaders()), 1)


class ReplicationTests(SynchronousTestCase):
    """5.3: log replication."""

    def test_a_proposal_is_appended_and_sent(self) -> None:
        cluster = Cluster()
        member = cluster.elect(1)
        member.raw.propose(b"x")
        sent = member.handle()
        self.assertEqual(member.log(), [(1, 1), (1, 2)])
        new = (Entry(term=1, index=2, data=b"x"),)
        self.assertEqual(
            [
                (message.type, message.to, message.log_term, message.index, message.entries, message.commit)
                for message in sent
            ],
            [(MSG_APP, 2, 1, 1, new, 1), (MSG_APP, 3, 1, 1, new, 1)],
        )

    def test_a_majority_commits(self) -> None:
        for size, acknowledging, committed in ((3, (2,), True), (3, (), False), (5, (2, 3), True), (5, (4,), False)):
            cluster = Cluster(size)
            member = cluster.elect(1)
            member.raw.propose(b"x")
            member.handle()
            for node in acknowledging:
                member.raw.step(Message(MSG_APP_RESP, to=1, from_=node, term=1, log_term=0, index=2))
            member.handle()
            self.assertEqual(member.data, [b"x"] if committed else [], (size, acknowledging))

    def test_the_leader_alone_is_a_majority_of_one(self) -> None:
        member = Cluster(1).elect(1)
        member.raw.propose(b"x")
        member.handle()
        self.assertEqual(member.data, [b"x"])

    def test_everything_before_is_committed_too(self) -> None:
        for tail in ((), (2,), (1, 2), (1,)):
            cluster = Cluster(storages={node: stored(entries(*tail), term=2) for node in (1, 2, 3)})
            member = cluster.elect(1)
            self.assertEqual([entry.term for entry in member.applied], [*tail, 3])

    def test_followers_learn_of_commitment(self) -> None:
        cluster = Cluster()
        member = cluster.elect(1)
        for data in (b"a", b"b", b"c"):
            member.raw.propose(data)
        cluster.settle()
        for node in (1, 2, 3):
            self.assertEqual(cluster[node].data, [b"a", b"b", b"c"])

    def test_commitment_beyond_the_entries_sent_is_not_believed(self) -> None:
        member = Member(1, stored(entries(1, 1, 1, 2), term=2))
        member.raw.step(Message(MSG_APP, to=1, from_=2, term=3, log_term=1, index=2, entries=(), commit=4))
        self.assertEqual(member.raw.raft.log.committed, 2)

    def test_append_needs_matching_previous_entry(self) -> None:
        for log_term, index, fits in (
            (0, 0, True),
            (1, 1, True),
            (2, 2, True),
            (1, 2, False),
            (3, 3, False),
            (2, 1, False),
        ):
            member = Member(1, stored(entries(1, 2), term=2))
            member.raw.step(Message(MSG_APP, to=1, from_=2, term=2, log_term=log_term, index=index))
            (answer,) = member.handle()
            self.assertEqual((answer.type, answer.reject, answer.index), (MSG_APP_RESP, not fits, index))

    def test_conflicts_are_overwritten(self) -> None:
        for log_term, index, sent, expected_terms in (
            (2, 2, entries(3, first=3), [1, 2, 3]),
            (1, 1, entries(3, 4, first=2), [1, 3, 4]),
            (0, 0, entries(1), [1, 2]),
            (0, 0, entries(3), [3]),
            (0, 0, entries(1, 2), [1, 2]),
        ):
            member = Member(1, stored(entries(1, 2), term=2))
            member.raw.step(Message(MSG_APP, to=1, from_=2, term=4, log_term=log_term, index=index, entries=sent))
            (answer,) = member.handle()
            self.assertEqual([term for term, _index in member.log()], expected_terms)
            self.assertEqual((answer.reject, answer.index), (False, index + len(sent)))

    def test_an_old_append_does_not_truncate(self) -> None:
        member = Member(1, stored(entries(1, 1, 1, 1), term=1))
        for _ in range(2):
            member.raw.step(Message(MSG_APP, to=1, from_=2, term=1, log_term=1, index=1, entries=entries(1, first=2)))
        member.handle()
        self.assertEqual(len(member.log()), 4)

    def test_what_is_there_is_not_written_again(self) -> None:
        member = Member(1, stored(entries(1, 1, 1), term=1))
        member.raw.step(
            Message(MSG_APP, to=1, from_=2, term=1, log_term=1, index=1, entries=entries(1, 1, 1, 1, first=2))
        )
        self.assertEqual([entry.index for entry in member.handle_one().entries], [4, 5])

    def test_committed_entries_are_never_replaced(self) -> None:
        member = Member(1, stored(entries(1, 1, 1), term=1, commit=3))
        member.raw.step(Message(MSG_APP, to=1, from_=2, term=1, log_term=1, index=1, entries=entries(1, first=2)))
        (answer,) = member.handle()
        self.assertEqual((answer.reject, answer.index, len(member.log())), (False, 3, 3))

    def test_the_leader_brings_every_log_in_line(self) -> None:
        """The followers' logs are those of figure 7."""
        leader_terms = (1, 1, 1, 4, 4, 5, 5, 6, 6, 6)
        for follower_terms in (
            (1, 1, 1, 4, 4, 5, 5, 6, 6),
            (1, 1, 1, 4),
            (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6),
            (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7),
            (1, 1, 1, 4, 4, 4, 4),
            (1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3),
        ):
            storages = {
                1: stored(entries(*leader_terms), term=8),
                2: stored(entries(*follower_terms), term=7),
                3: stored(entries(*leader_terms), term=8),
            }
            cluster = Cluster(storages=storages)
            member = cluster.elect(1)
            member.raw.propose(b"x")
            cluster.settle()
            self.assertEqual(cluster[2].log(), member.log(), follower_terms)
            self.assertEqual(cluster[2].data, [b"x"])

    def test_a_leader_never_overwrites_its_own_log(self) -> None:
        """Leader append-only (figure 3)."""
        cluster = Cluster()
        member = cluster.elect(1)
        before = member.log()
        member.raw.propose(b"x")
        cluster.settle()
        self.assertEqual(member.log()[: len(before)], before)

    def test_slow_follower_does_not_delay_commit(self) -> None:
        cluster = Cluster(5)
        member = cluster.elect(1)
        member.raw.propose(b"x")
        cluster.settle(without(4, 5))
        self.assertEqual(member.data, [b"x"])
