"""Tests for Raft-based and heartbeat-based elections: a single leader, handover and failures."""

from __future__ import annotations

from typing import Any

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay.errors import BadName, Conflict, LimitExceeded, RelayError, RemoteProtocolError
from relay.interfaces import ICandidacy, IElections, IRaftGroup
from relay.keys import heartbeat_elections
from relay.keys.candidacy import BUSY, ELECTED, OUT, STANDBY
from relay.keys.heartbeat_elections import HeartbeatElections
from relay.keys.kv.commands import CloseSession
from relay.keys.raft_elections import POLL_INTERVAL_S, RaftElections
from relay.test.support.fakes_raft import FakeCluster
from relay.test.support.fixtures.kv import HANDOVER_S_MAX


class RaftElectionTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.cluster = FakeCluster(self.clock, write_timeout_s=1.0)
        self.elections = {node: RaftElections(self.cluster.keys[node], f"n{node}", 2.0) for node in (1, 2, 3)}
        self.changes: list[tuple[str, str]] = []

    def campaign(self, node: int, election: str = "job") -> Any:
        """Start a candidacy on ``node``, and record its state changes."""

        def changed(candidacy: ICandidacy) -> None:
            self.changes.append((f"n{node}", candidacy.state))

        return self.elections[node].campaign(election, changed)

    def test_classes_provide_their_interfaces(self) -> None:
        verifyObject(IElections, self.elections[1])
        verifyObject(ICandidacy, self.campaign(1))
        verifyObject(IRaftGroup, self.cluster.members[1])

    def test_first_is_on_duty(self) -> None:
        first, second = self.campaign(1), self.campaign(2)
        self.assertEqual((first.state, second.state), (BUSY, BUSY))
        self.cluster.run(0.1)
        self.assertEqual((first.state, second.state), (ELECTED, STANDBY))
        self.assertEqual((first.duty, second.duty), ("n1", "n1"))
        self.assertIsNone(second.token)

    def test_elections_are_independent(self) -> None:
        candidacies = [self.campaign(node, f"job.{n}") for n in range(20) for node in (n % 3 + 1, (n + 1) % 3 + 1)]
        self.cluster.run(0.2)
        for pair in zip(candidacies[::2], candidacies[1::2], strict=True):
            self.assertEqual(sorted(candidacy.state for candidacy in pair), [ELECTED, STANDBY])

    def test_failing_callback_harms_no_other_candidate(self) -> None:

        def fail(candidacy: ICandidacy) -> None:
            raise SystemExit

        bad = self.elections[1].campaign("bad", fail)
        good = self.campaign(1)
        self.clock.pump([0.05] * 20)
        self.assertEqual((bad.state, good.state), (ELECTED, ELECTED))
        self.assertTrue(self.flushLoggedErrors(SystemExit))

    def test_resigning_hands_over_within_100_ms(self) -> None:
        first, second, third = self.campaign(1), self.campaign(2), self.campaign(3)
        self.cluster.run(0.2)
        tokens = [first.token]

        began_s = self.clock.seconds()
        first.give_up()
        self.assertEqual(first.state, OUT)
        while second.state != ELECTED:
            self.assertLess(self.clock.seconds() - began_s, HANDOVER_S_MAX)
            self.clock.advance(0.001)
        tokens.append(second.token)
        self.assertEqual((third.state, third.duty), (STANDBY, "n2"))

        second.give_up()
        self.cluster.run(0.1)
        tokens.append(third.token)
        self.assertEqual(tokens, sorted({*tokens}))

    def test_resigned_candidate_rejoins_at_the_end(self) -> None:
        first, second = self.campaign(1), self.campaign(2)
        self.cluster.run(0.1)
        first.give_up()
        again = self.campaign(1)
        self.cluster.run(0.3)
        self.assertEqual((second.state, again.state, first.state), (ELECTED, STANDBY, OUT))

    def test_crashed_leader_is_replaced_after_lease(self) -> None:
        first = self.campaign(3)
        self.cluster.run(0.1)
        second = self.campaign(2)
        self.cluster.run(0.1)
        self.assertEqual((first.state, second.state), (ELECTED, STANDBY))

        self.cluster.cut.add(3)
        self.cluster.run(1.0)
        self.assertEqual(second.state, STANDBY)
        while second.state != ELECTED:
            self.assertLess(self.clock.seconds(), 10)
            self.clock.advance(0.01)
            # The isolated candidate steps down before the other is elected.
            self.assertFalse(first.state == second.state == ELECTED)
        self.assertEqual(first.state, BUSY)

    def test_returning_node_rejoins_at_the_end(self) -> None:
        first = self.campaign(3)
        self.cluster.run(0.1)
        second = self.campaign(2)
        self.cluster.run(0.1)
        self.cluster.cut.add(3)
        self.cluster.run(4.0)

        self.cluster.cut.clear()
        self.cluster.spread()
        self.cluster.run(2.0)
        self.assertEqual((first.state, second.state), (STANDBY, ELECTED))

    def test_raft_leader_change_keeps_elected_leader(self) -> None:
        first, second = self.campaign(1), self.campaign(2)
        self.cluster.run(0.1)
        token = first.token
        self.cluster.lead(0)
        self.cluster.run(0.7)
        self.cluster.lead(2)
        self.cluster.run(5.0)
        self.assertEqual((first.state, first.token, second.state), (ELECTED, token, STANDBY))

    def test_long_outage_suspends_leadership(self) -> None:
        """The Raft group has no leader for longer than the lease. Afterwards, the same candidate leads again."""
        first, second = self.campaign(1), self.campaign(2)
        self.cluster.run(0.1)
        token = first.token

        self.cluster.lead(0)
        self.cluster.run(5.0)
        self.assertEqual((first.state, first.token), (BUSY, None))

        self.cluster.lead(2)
        self.cluster.run(1.5)
        self.assertEqual((first.state, first.token, second.state), (ELECTED, token, STANDBY))
        self.cluster.run(10.0)
        self.assertEqual((first.state, first.token), (ELECTED, token))

    def test_suspended_leader_does_not_assume_leadership(self) -> None:
        slept_s = [0.0]
        keys = self.cluster.keys[1]
        candidacy = RaftElections(keys, "sleeper", 2.0, suspended_s=lambda: slept_s[0]).campaign("job", lambda _: None)
        self.cluster.run(0.3)
        self.assertEqual(candidacy.state, ELECTED)

        slept_s[0] = 3600.0
        self.clock.advance(POLL_INTERVAL_S)
        self.assertEqual(candidacy.state, BUSY)
        self.cluster.run(1.0)
        self.assertEqual(candidacy.state, ELECTED)

    def test_former_candidate_releases_lease(self) -> None:
        candidacy = self.campaign(1)
        self.cluster.run(0.1)
        candidacy.give_up()
        self.cluster.run(3.0)
        self.assertEqual(len(self.cluster.members[2].machine.state.leases), 0)
        candidacy = self.campaign(1)
        self.cluster.run(0.1)
        self.assertEqual(candidacy.state, ELECTED)

    def test_lost_replies_do_not_change_result(self) -> None:
        self.cluster.lose_answers = 2
        first = self.campaign(1)
        self.cluster.lose_proposals = 1
        self.cluster.run(1.0)
        self.assertEqual(first.state, ELECTED)

        self.cluster.lose_answers = 1
        first.give_up()
        self.cluster.run(0.5)
        second = self.campaign(2)
        self.cluster.run(0.5)
        self.assertEqual(second.state, ELECTED)

    def test_snapshot_refreshes_election_state(self) -> None:
        first, second = self.campaign(1), self.campaign(2)
        self.cluster.run(0.1)

        second_group = self.cluster.members[2]
        self.cluster.cut.add(2)
        first.give_up()
        self.cluster.run(0.1)
        second_group.machine.restore(list(self.cluster.members[3].machine.snapshot()))
        second_group.applied = len(self.cluster.log)
        self.cluster.cut.clear()
        self.cluster.run(0.1)
        self.assertEqual(second.state, ELECTED)

    def test_stopping_node_hands_over_leadership(self) -> None:
        first, second = self.campaign(1), self.campaign(2)
        self.cluster.run(0.1)
        stopped: list[object] = []
        self.elections[1].stop().addBoth(stopped.append)
        self.cluster.run(0.1)
        self.assertEqual((first.state, second.state, stopped), (OUT, ELECTED, [None]))
        self.assertEqual(len(self.cluster.members[2].machine.state.leases), 1)

    def test_invalid_candidacies_are_refused(self) -> None:
        elections = RaftElections(self.cluster.keys[1], "n1", candidacies_max=1)
        self.assertRaises(BadName, elections.campaign, "a/b", print)
        self.assertRaises(BadName, elections.campaign, "", print)
        elections.campaign("job", print)
        self.assertRaises(Conflict, elections.campaign, "job", print)
        self.assertRaises(LimitExceeded, elections.campaign, "other", print)

    def test_expired_session_is_reopened(self) -> None:
        first = self.campaign(1)
        self.cluster.run(0.1)
        for session in self.cluster.members[1].machine.state.sessions.all():
            self.background(self.cluster.keys[2].execute(CloseSession(session.id)))
        self.cluster.run(4.0)
        self.assertEqual(first.state, ELECTED)

    def background(self, coroutine: Any) -> None:
        """Run a coroutine whose refusal does not matter."""
        Deferred.fromCoroutine(coroutine).addErrback(lambda failure: failure.trap(RelayError) and None)


class HeartbeatElectionTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.cut_links: set[tuple[str, str]] = set()
        self.elections = {name: HeartbeatElections(name, self.clock, self.sender(name)) for name in ("a", "b", "c")}

    def sender(self, name: str) -> Any:
        """Return a function that broadcasts from ``name`` to the candidates that it can reach."""

        def send(data: bytes) -> None:
            for other, elections in self.elections.items():
                if other != name and (name, other) not in self.cut_links:
                    self.clock.callLater(0.001, elections.receive, data)

        return send

    def run_for(self, seconds: float) -> None:
        for _ in range(round(seconds / 0.05)):
            self.clock.advance(0.05)

    def partition(self, *names: str) -> None:
        """Cut ``names`` off from the others."""
        self.cut_links = {(a, b) for a in self.elections for b in self.elections if (a in names) != (b in names)}

    def states(self, candidacies: list[Any]) -> list[str]:
        return [candidacy.state for candidacy in candidacies]

    def test_classes_provide_their_interfaces(self) -> None:
        verifyObject(IElections, self.elections["a"])
        verifyObject(ICandidacy, self.elections["a"].campaign("job", print))

    def test_first_candidate_leads_and_later_ones_wait(self) -> None:
        candidacies = [self.elections[name].campaign("job", id) for name in "bc"]
        self.run_for(1.0)
        self.assertEqual(self.states(candidacies), [BUSY, BUSY])
        self.run_for(1.5)
        self.assertEqual(self.states(candidacies), [ELECTED, STANDBY])

        late = self.elections["a"].campaign("job", id)
        self.run_for(5)
        self.assertEqual(self.states([*candidacies, late]), [ELECTED, STANDBY, STANDBY])

    def test_resigning_hands_over_within_100_ms(self) -> None:
        candidacies = [self.elections[name].campaign("job", id) for name in "abc"]
        self.run_for(3)
        candidacies[0].give_up()
        self.assertEqual(candidacies[0].state, OUT)
        began_s = self.clock.seconds()
        while candidacies[1].state != ELECTED:
            self.assertLess(self.clock.seconds() - began_s, HANDOVER_S_MAX)
            self.clock.advance(0.001)
        self.run_for(3)
        self.assertEqual(self.states(candidacies), [OUT, ELECTED, STANDBY])

    def test_silent_leader_is_replaced(self) -> None:
        candidacies = [self.elections[name].campaign("job", id) for name in "abc"]
        self.run_for(3)
        self.partition("a")
        self.run_for(3)
        self.assertEqual(self.states(candidacies[1:]), [ELECTED, STANDBY])

    def test_partition_has_two_leaders_until_healed(self) -> None:
        candidacies = [self.elections[name].campaign("job", id) for name in "abc"]
        self.run_for(3)
        before: Any = candidacies[0].token

        self.partition("a")
        self.run_for(3)
        self.assertEqual(self.states(candidacies), [ELECTED, ELECTED, STANDBY])

        self.partition()
        self.run_for(2)
        self.assertEqual(self.states(candidacies), [STANDBY, ELECTED, STANDBY])
        self.assertGreater(candidacies[1].token, before)

    def test_garbage_is_protocol_error(self) -> None:
        for data in (b"", b"\x00", b"\xc1", b"\x95\x02\xa1a\xa1b\x00\xa4busy"):
            self.assertRaises(RemoteProtocolError, self.elections["a"].receive, data)
        self.elections["a"].receive(b"\x95\x01\xa1a\xa1b\x00\xa4busy")

    def test_invalid_candidacies_are_refused(self) -> None:
        elections = HeartbeatElections("a", self.clock, id, candidacies_max=1)
        self.assertRaises(BadName, elections.campaign, "", print)
        elections.campaign("job", print)
        self.assertRaises(Conflict, elections.campaign, "job", print)
        self.assertRaises(LimitExceeded, elections.campaign, "other", print)

    def test_candidates_over_limit_are_ignored(self) -> None:
        self.patch(heartbeat_elections, "RIVALS_MAX", 2)
        candidacy: Any = self.elections["a"].campaign("job", id)
        for number in range(5):
            beat = heartbeat_elections.CandidateHeartbeat(1, "job", f"other{number}", 0, "busy")
            self.elections["a"].receive(msgspec.msgpack.encode(beat))
        self.assertEqual(len(self.elections["a"]._elections["job"].rivals), 2)
        self.assertEqual(candidacy.state, BUSY)

    def test_stop_leaves_nothing_pending(self) -> None:
        candidacy = self.elections["a"].campaign("job", id)
        self.successResultOf(self.elections["a"].stop())
        self.assertEqual(candidacy.state, OUT)
        self.run_for(1)
        self.assertEqual(self.clock.getDelayedCalls(), [])
