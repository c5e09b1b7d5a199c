"""Tests for the key-value store on three in-process Raft nodes with in-memory disks and links."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.links.frames import PROPOSE_RESPONSE, encode_raft, raft_part
from relay.cluster.raft.codec import encode_message
from relay.cluster.raft.types import MSG_READ_INDEX, MSG_VOTE, Entry, Message
from relay.errors import RelayError, RemoteProtocolError
from relay.keys.candidacy import BUSY, ELECTED, STANDBY
from relay.keys.kv.commands import Compare, Grant, Limits, Put, Txn
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv_client import KeyValueClient
from relay.keys.lease_clock import LeaseClock
from relay.keys.raft_elections import RaftElections
from relay.test.support.clusters import group_cluster
from relay.test.support.fixtures.kv import HANDOVER_S_MAX, digest


class GroupTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(group_cluster, "ListMachine", KeyValueMachine)
        self.create_cluster()

    def create_cluster(self) -> None:
        """Create a cluster and elect a leader."""
        self.cluster = group_cluster.GroupCluster()
        self.keys: dict[int, KeyValueClient] = {}
        for node in (1, 2, 3):
            self.attach_client(node)
        self.leader = self.cluster.elect().node
        self.others = [node for node in (1, 2, 3) if node != self.leader]

    def attach_client(self, node: int) -> None:
        """Attach a key-value client to a node that has just started."""
        member = self.cluster[node]
        machine: Any = member.machines[1]
        clock = self.cluster.clock_of(member)
        self.keys[node] = KeyValueClient(machine, member.group(), clock, write_timeout_s=8.0)
        LeaseClock(machine, self.keys[node], clock, Limits())

    def start(self, coroutine: Any) -> Deferred[Any]:
        return Deferred.fromCoroutine(coroutine)

    def wait(self, deferred: Deferred[Any]) -> Any:
        """Run the cluster until ``deferred`` fires, and return its result."""
        results: list[Any] = []
        deferred.addBoth(results.append)
        self.cluster.until(lambda: results)
        return results[0]

    def put(self, node: int, key: str, value: bytes = b"") -> Deferred[Any]:
        """Create ``key`` through ``node``, unless it exists."""
        return self.start(self.keys[node].execute(Txn((Put(key, value),), (Compare(key, "create", "=", 0),))))

    def digests(self) -> set[str]:
        """Wait until the running nodes have applied the same entries, and return their state digests."""
        running = self.cluster.running()
        self.cluster.until(lambda: len({member.group().applied for member in running}) == 1)
        return {digest(member.machines[1]) for member in running}  # type: ignore[arg-type]  # patched in setUp

    def test_any_node_accepts_writes(self) -> None:
        for number, node in enumerate((*self.others, self.leader)):
            self.assertTrue(self.wait(self.put(node, f"k{number}", b"v")).succeeded)
            for other in self.keys:
                self.wait(self.keys[other].read_barrier())
                self.assertIsNotNone(self.keys[other].state.keys.get(f"k{number}"))
        self.assertEqual(len(self.digests()), 1)

    def test_writes_apply_once_when_leader_is_killed(self) -> None:
        """The leader's response to the proposals is delayed, so the follower has to propose them again."""
        repeated = 0
        for delay_ms in range(1, 9):
            if delay_ms > 1:
                self.create_cluster()
            node = self.others[0]
            self.wait(self.put(node, "first"))

            self.cluster.delay_s = lambda lane, frame: 10.0 if frame[0] == PROPOSE_RESPONSE else group_cluster.STEP_S
            waiting = [self.put(node, f"k{number:03}") for number in range(20)]
            self.cluster.run(delay_ms / 1000)
            self.cluster.kill(self.leader)
            self.cluster.delay_s = lambda lane, frame: group_cluster.STEP_S

            for write in waiting:
                # A write that is done a second time would find its key.
                self.assertTrue(self.wait(write).succeeded)
            self.assertEqual(len(self.keys[node].state.keys), 21)
            repeated += self.cluster[node].group().applied > 30

            self.cluster.restart(self.leader)
            self.attach_client(self.leader)
            self.assertEqual(len(self.digests()), 1)
        self.assertGreater(repeated, 0)  # at least once the log has the same writes twice

    def test_state_survives_snapshot_and_restart(self) -> None:
        for number in range(20):
            self.wait(self.put(self.leader, f"k{number}", b"v" * 100))

        behind = self.others[0]
        self.cluster.kill(behind)
        self.wait(self.start(self.keys[self.leader].execute(Grant(60_000))))
        for node in (self.leader, self.others[1]):
            for number in range(2):
                self.cluster.call(self.cluster[node].group().take_snapshot)
                self.wait(self.put(node, f"later {node} {number}"))

        self.cluster.restart(behind)
        self.attach_client(behind)
        self.assertEqual(len(self.digests()), 1)

        self.cluster.kill(self.others[1])
        self.cluster.restart(self.others[1])
        self.attach_client(self.others[1])
        self.assertEqual(len(self.digests()), 1)

    def test_resigning_hands_over_within_100_ms(self) -> None:
        candidacies: list[Any] = []
        for node in self.others:
            candidacies.append(RaftElections(self.keys[node], f"n{node}").campaign("job", lambda _: None))
            self.cluster.until(lambda: candidacies[-1].state != BUSY)
        first, second = candidacies
        self.assertEqual((first.state, second.state), (ELECTED, STANDBY))

        token = first.token
        began_s = self.cluster.clock.seconds()
        first.give_up()
        self.cluster.until(lambda: second.state == ELECTED)
        self.assertLess(self.cluster.clock.seconds() - began_s, HANDOVER_S_MAX)
        self.assertGreater(second.token, token)

    def test_successor_waits_for_crashed_leaders_lease(self) -> None:
        old = RaftElections(self.keys[self.leader], "old", 2.0).campaign("job", lambda _: None)
        self.cluster.until(lambda: old.state == ELECTED)
        new = RaftElections(self.keys[self.others[0]], "new", 2.0).campaign("job", lambda _: None)
        self.cluster.until(lambda: new.state == STANDBY)

        killed_s = self.cluster.clock.seconds()
        self.cluster.kill(self.leader)
        self.cluster.until(lambda: new.state == ELECTED)
        self.assertGreater(self.cluster.clock.seconds() - killed_s, 1.0)  # a third of it may have been over

    def test_former_leader_forwards_reads(self) -> None:
        """A forwarded read keeps its original sender, which is a protocol error for other messages."""
        groups = self.cluster[self.leader].groups
        assert groups is not None
        reader, former_leader = self.others
        frame = [
            raft_part(1, encode_message(Message(MSG_READ_INDEX, self.leader, reader, entries=(Entry(data=b"r"),))))
        ]
        groups.received(former_leader, encode_raft(frame))
        wrong = [raft_part(1, encode_message(Message(MSG_VOTE, self.leader, reader, 9)))]
        self.assertRaises(RemoteProtocolError, groups.received, former_leader, encode_raft(wrong))

    def test_isolated_node_allows_only_stale_reads(self) -> None:
        node = self.others[0]
        self.wait(self.put(node, "k"))
        for other in (self.leader, self.others[1]):
            self.cluster.cut(node, other)
        self.assertIsInstance(self.wait(self.put(node, "lost")).value, RelayError)
        self.assertIsInstance(self.wait(self.keys[node].read_barrier()).value, RelayError)
        self.assertIsNotNone(self.keys[node].state.keys.get("k"))
