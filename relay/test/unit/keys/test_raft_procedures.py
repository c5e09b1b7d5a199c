"""Tests for the ``$raft.…`` procedures and their access checks, called through the core."""

from __future__ import annotations

import base64
import sys
from collections.abc import Callable
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.app import Application
from relay.config import Handlers
from relay.config.auth import EVERYTHING, Permit
from relay.core.metrics import Metrics
from relay.core.rpc.system_access import SystemProcedureGuard
from relay.keys import procedures
from relay.keys.kv.commands import CloseSession, Grant, KeepAlive, Limits, OpenSession, Put, Txn
from relay.keys.lease_clock import LeaseClock
from relay.keys.procedures import ClusterProcedures, KeyValueProcedures
from relay.test.support.fakes_raft import FakeCluster
from relay.test.support.fixtures.core import Core, FakeClient
from relay.wire import kinds
from relay.wire.bodies import decode_body


class AccessTests(SynchronousTestCase):
    """``KeyValueClient`` when responses, leaders and sessions are lost."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.cluster = FakeCluster(self.clock, write_timeout_s=1.0, writes_max=3, watches_max=2)
        self.keys = self.cluster.keys[2]

    def start(self, coroutine: Any) -> Deferred[Any]:
        return Deferred.fromCoroutine(coroutine)

    def put(self, key: str = "a", value: bytes = b"") -> Deferred[Any]:
        """Begin a write."""
        return self.start(self.keys.execute(Txn((Put(key, value),))))

    def version(self, key: str = "a") -> int:
        """Return how often ``key`` was written."""
        pair = self.cluster.keys[1].state.keys.get(key)
        return 0 if pair is None else pair.version

    def test_retried_write_is_applied_once(self) -> None:
        for lost in ("lose_answers", "lose_proposals"):
            self.successResultOf(self.run_for(0.1, self.put("warm")))
            setattr(self.cluster, lost, 2)
            result = self.successResultOf(self.run_for(0.5, self.put()))
            self.assertEqual(result.error, "")
        self.assertEqual(self.version(), 2)

    def test_one_slow_write_does_not_block_others(self) -> None:
        """Results that cannot be acknowledged behind the slow write must not exhaust the session's limit."""
        limits = Limits(session_results_max=16)
        self.cluster = FakeCluster(self.clock, write_timeout_s=1.0, limits=limits)
        self.keys = self.cluster.keys[2]
        self.successResultOf(self.run_for(0.5, self.put("warm")))  # the limits are the state's

        self.cluster.lose_proposals = 1
        writes = [self.put("late"), *(self.put(f"k{number}") for number in range(40))]
        self.cluster.run(0.5)
        self.assertEqual([self.successResultOf(write).error for write in writes], [""] * 41)
        self.assertEqual((self.version("late"), self.version("k39")), (1, 1))

    def test_failing_listener_affects_no_one_else(self) -> None:
        events: list[object] = []
        self.keys.listen("", lambda events: sys.exit(f"{events}"))
        self.keys.listen("a", events.append)
        self.assertEqual(self.successResultOf(self.run_for(0.1, self.put())).error, "")
        self.assertEqual((len(events), len(self.flushLoggedErrors(SystemExit))), (1, 1))

    def run_for(self, seconds: float, waiting: Deferred[Any]) -> Deferred[Any]:
        """Advance the clock, and return ``waiting``."""
        self.cluster.run(seconds)
        return waiting

    def test_write_without_leader_waits_or_is_not_done(self) -> None:
        self.cluster.lead(0)
        error = self.failureResultOf(self.run_for(2, self.put()), errors.Unavailable).value
        self.assertEqual(error.outcome, "not_done")

        waiting = self.put()
        self.cluster.run(0.5)
        self.cluster.lead(3)
        self.successResultOf(self.run_for(0.2, waiting))
        self.assertEqual(self.version(), 1)

    def test_partition_during_write_gives_unknown_outcome(self) -> None:
        self.successResultOf(self.run_for(0.1, self.put()))
        waiting = self.put()
        self.cluster.cut.add(2)
        error = self.failureResultOf(self.run_for(2, waiting), errors.Unavailable).value
        self.assertEqual(error.outcome, "unknown")

    def test_time_of_a_former_leader(self) -> None:
        """A deposed leader's clock ran on while the group's time stood still, so it must not expire leases."""
        waiting = self.start(self.keys.execute(Grant(2000)))
        (lease,) = self.successResultOf(self.run_for(0.1, waiting)).ids
        self.cluster.run(0.5)

        self.cluster.cut.add(1)
        self.cluster.lead(0)
        self.cluster.run(5)
        self.cluster.lead(2)
        self.cluster.cut.clear()
        self.cluster.run(0.5)
        self.assertIsNotNone(self.keys.state.leases.get(lease))

        self.cluster.run(2)
        self.assertIsNone(self.keys.state.leases.get(lease))

    def test_rejected_write_is_not_retried(self) -> None:
        waiting = self.start(self.keys.execute(Grant(1)))
        error = self.failureResultOf(self.run_for(0.1, waiting), errors.LimitExceeded).value
        self.assertEqual(error.outcome, "not_done")

    def test_expired_session_is_reopened(self) -> None:
        self.successResultOf(self.run_for(0.1, self.put()))
        (session,) = self.cluster.keys[1].state.sessions.all()
        self.successResultOf(self.run_for(0.1, self.start(self.cluster.keys[1].execute(CloseSession(session.id)))))
        self.successResultOf(self.run_for(0.1, self.put()))
        self.assertEqual(self.version(), 2)

    def test_session_expiry_between_attempts_is_unknown(self) -> None:
        self.successResultOf(self.run_for(0.1, self.put()))
        (session,) = self.cluster.keys[1].state.sessions.all()
        self.cluster.lose_answers = 1
        waiting = self.put()
        self.cluster.run(0.004)
        self.cluster.keys[1].propose_unnumbered(CloseSession(session.id), lambda *_: None)
        error = self.failureResultOf(self.run_for(0.5, waiting), errors.Unavailable).value
        self.assertEqual(error.outcome, "unknown")

    def test_clients_session_gone_in_between(self) -> None:
        """The outcome is unknown if the client's session closes or fills up between two attempts."""
        for session_state in ("gone", "full"):
            limits = Limits(session_results_max=1)
            self.cluster = FakeCluster(self.clock, write_timeout_s=1.0, limits=limits)
            self.keys = self.cluster.keys[2]
            self.successResultOf(self.run_for(0.5, self.put("warm")))  # the limits are the state's
            (client,) = self.successResultOf(self.run_for(0.1, self.start(self.keys.execute(OpenSession())))).ids

            self.cluster.lose_proposals = 1
            waiting = self.start(self.keys.execute_in_session(Txn((Put("a", b""),)), client, 2, 0))
            self.cluster.run(0.004)
            if session_state == "gone":
                self.cluster.keys[1].propose_unnumbered(CloseSession(client), lambda *_: None)
            else:
                self.start(self.cluster.keys[1].execute_in_session(Txn((Put("b", b""),)), client, 1, 0))
            error = self.failureResultOf(self.run_for(0.5, waiting), errors.RelayError).value
            self.assertEqual(
                (error.label, error.outcome), ("not_found" if session_state == "gone" else "full", "unknown")
            )

    def test_acknowledged_results_are_discarded(self) -> None:
        for _ in range(5):
            self.successResultOf(self.run_for(0.1, self.put()))
        (session,) = self.cluster.keys[1].state.sessions.all()
        self.assertEqual((len(session.results), session.acknowledged_seq), (1, 4))

    def test_concurrent_writes_are_limited(self) -> None:
        self.successResultOf(self.run_for(0.1, self.put()))
        writes = [self.put() for _ in range(4)]
        self.failureResultOf(writes[3], errors.Full)
        self.cluster.run(0.1)
        for write in writes[:3]:
            self.successResultOf(write)

    def test_concurrent_writes_share_one_session(self) -> None:
        for write in [self.put() for _ in range(3)]:
            self.run_for(0.1, write)
            self.successResultOf(write)
        self.assertEqual(len(self.keys.state.sessions), 1)

    def test_writes_waiting_for_session_time_out_together(self) -> None:
        self.cluster.lead(0)
        writes = [self.put() for _ in range(3)]
        self.cluster.run(1.2)
        for write in writes:
            self.assertEqual(self.failureResultOf(write, errors.Unavailable).value.outcome, "not_done")

    def test_waiting_for_a_session_max(self) -> None:
        """``writes_max`` also limits the writes that wait for the node's session to open."""
        self.cluster.lead(0)
        writes = [self.put(str(number)) for number in range(3)]
        for _ in range(5):  # a cancelled write frees its place
            writes.pop().addErrback(lambda failure: failure.trap(CancelledError)).cancel()
            writes.append(self.put("c"))
        self.failureResultOf(self.put("d"), errors.Full)

        self.cluster.lead(1)
        self.cluster.run(0.1)
        for write in writes:
            self.successResultOf(write)
        self.assertEqual(len(self.keys.state.sessions), 1)

    def test_cancelled_write_leaves_no_state(self) -> None:
        self.successResultOf(self.run_for(0.1, self.put()))
        waiting = self.put()
        waiting.cancel()
        self.failureResultOf(waiting)
        self.successResultOf(self.run_for(0.1, self.put()))
        (session,) = self.cluster.keys[1].state.sessions.all()
        self.assertEqual(len(session.results), 1)

    def test_watch_resumes_without_gaps(self) -> None:
        self.successResultOf(self.run_for(0.1, self.put("a", b"1")))
        watch = self.keys.watch("a", 1)
        read = self.start(watch.read(10))
        self.assertEqual([event.pair.value for event in self.successResultOf(read)], [b"1"])

        read = self.start(watch.read(10))
        self.assertNoResult(read)
        self.run_for(0.1, self.put("b"))
        self.run_for(0.1, self.put("a", b"2"))
        self.run_for(0.1, self.put("a", b"3"))
        self.assertEqual([event.pair.value for event in self.successResultOf(read)], [b"2"])
        self.assertEqual([event.pair.value for event in self.successResultOf(self.start(watch.read(10)))], [b"3"])

        self.cluster.members[2].machine.state.keys.history.compacted = 9
        self.failureResultOf(self.start(watch.read(10)), errors.Gone)

    def test_watches_are_limited(self) -> None:
        first = self.keys.watch("", 0)
        self.keys.watch("", 0)
        self.assertRaises(errors.LimitExceeded, self.keys.watch, "", 0)
        first.close()
        self.keys.watch("", 0)

    def test_leases_expire_unless_renewed(self) -> None:
        lease = self.successResultOf(self.run_for(0.1, self.start(self.keys.execute(Grant(500))))).ids[0]
        for _ in range(5):
            self.run_for(0.3, self.start(self.keys.execute(KeepAlive((lease,)))))
        self.assertIsNotNone(self.keys.state.leases.get(lease))

        self.cluster.run(1.0)
        self.assertIsNone(self.keys.state.leases.get(lease))
        length = len(self.cluster.log)
        self.cluster.run(5.0)
        self.assertEqual(len(self.cluster.log), length)

    def test_new_leader_continues_lease_time(self) -> None:
        lease = self.successResultOf(self.run_for(0.3, self.start(self.keys.execute(Grant(2000))))).ids[0]
        self.cluster.members[1].machine.state.leases.time_ms = 0  # would be wrong if a clock counted
        self.cluster.lead(3)
        self.cluster.run(1.0)
        self.assertIsNotNone(self.keys.state.leases.get(lease))
        self.cluster.run(2.0)
        self.assertIsNone(self.keys.state.leases.get(lease))

    def test_leaders_limits_apply_to_state(self) -> None:
        limits = Limits(keys_max=7)
        cluster = FakeCluster(self.clock, limits=limits)
        cluster.run(0.3)
        self.assertEqual([keys.state.limits for keys in cluster.keys.values()], [limits] * 3)
        self.assertEqual(len(cluster.log), 1)


class LeaseTimeTests(SynchronousTestCase):
    """When a lease that nobody renews ends."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.cluster = FakeCluster(self.clock)

    def grant(self, ttl_s: int) -> int:
        granted = Deferred.fromCoroutine(self.cluster.keys[2].execute(Grant(ttl_s * 1000)))
        self.cluster.run(0.02)
        return self.successResultOf(granted).ids[0]

    def lifetime_s(self, lease: int, disturb: Callable[[], object], every_s: float) -> float:
        """Call ``disturb`` repeatedly, and return for how long from now the lease lasts, up to a minute."""
        for step in range(1, 600):
            self.cluster.run(0.1)
            if self.cluster.keys[2].state.leases.get(lease) is None:
                break
            if step % round(every_s * 10) == 0:
                disturb()
        return step / 10

    def change_leader(self) -> None:
        self.cluster.lead(self.cluster.leader % 3 + 1)

    def restart(self, node: int) -> None:
        """Make ``node`` forget the time that it has counted."""
        member = self.cluster.members[node]
        member.machine.leader_changed(0, self.cluster.term, False)
        self.cluster.timekeepers[node - 1] = LeaseClock(member.machine, self.cluster.keys[node], self.clock, Limits())

    def crash_all(self) -> None:
        for node in self.cluster.members:
            self.restart(node)
        self.change_leader()

    def test_rest_before_the_grant_does_not_extend_it(self) -> None:
        self.cluster.run(60.4)
        self.assertApproximates(self.lifetime_s(self.grant(5), self.fail, every_s=60), 5.15, 0.16)

    def test_resting_leader_proposes_new_limits_at_its_usual_poll(self) -> None:
        self.cluster.run(60.4)
        self.cluster.timekeepers[0].set_limits(Limits(keys_max=7))
        self.cluster.run(0.12)
        self.assertEqual(self.cluster.keys[2].state.limits.keys_max, 7)

    def test_resting_leader_notices_the_lease_in_a_snapshot(self) -> None:
        other = FakeCluster(Clock()).members[1].machine
        other.state.leases.grant(1, 5000)
        self.cluster.run(60.4)
        for member in self.cluster.members.values():
            member.machine.restore(other.snapshot())
        self.assertApproximates(self.lifetime_s(1, self.fail, every_s=60), 5.15, 0.16)

    def test_changes_of_leader_do_not_extend_it(self) -> None:
        self.assertApproximates(self.lifetime_s(self.grant(10), self.change_leader, every_s=0.7), 10.15, 0.16)

    def test_time_without_a_leader_does_not_count(self) -> None:
        lease = self.grant(5)
        self.cluster.run(1)
        self.cluster.lead(0)
        self.cluster.run(10)
        self.cluster.lead(2)
        self.assertApproximates(self.lifetime_s(lease, self.fail, every_s=60), 4.15, 0.16)

    def test_each_crash_extends_it_by_a_tenth_at_most(self) -> None:
        self.assertApproximates(self.lifetime_s(self.grant(20), self.crash_all, every_s=9), 22, 2)

    def test_long_lease_runs_out_although_crashes_are_frequent(self) -> None:
        self.grant(3600)
        for _ in range(4):
            self.cluster.run(5)
            self.crash_all()
        self.assertGreater(self.cluster.keys[2].state.leases.time_ms, 10_000)

    def test_leader_records_the_time_when_it_stops(self) -> None:
        self.grant(20)
        self.cluster.run(1.5)
        self.cluster.timekeepers[0].stop()
        self.cluster.run(0.1)
        self.assertApproximates(self.cluster.keys[2].state.leases.time_ms, 1520, 10)

    def test_long_lease_needs_few_entries(self) -> None:
        self.grant(3600)
        self.cluster.run(1)
        length = len(self.cluster.log)
        self.clock.pump([0.1] * 6000)
        self.assertLessEqual(len(self.cluster.log) - length, 15)

    def test_count_of_a_node_is_void_after_the_time_of_a_slower_leader(self) -> None:
        self.cluster.run(8)
        self.restart(2)
        self.cluster.lead(2)
        lease = self.grant(5)
        self.cluster.run(0.5)
        self.cluster.lead(1)
        self.assertApproximates(self.lifetime_s(lease, self.fail, every_s=60), 4.65, 0.16)

    def test_count_of_a_node_is_void_after_a_snapshot(self) -> None:
        self.cluster.run(8)
        self.restart(2)
        self.cluster.cut.add(3)
        self.cluster.lead(2)
        lease = self.grant(5)
        self.cluster.run(0.5)

        lagging = self.cluster.members[3]
        lagging.machine.restore(self.cluster.members[2].machine.snapshot())
        lagging.applied = len(self.cluster.log)
        self.cluster.cut.clear()
        self.cluster.lead(3)
        self.assertGreaterEqual(self.lifetime_s(lease, self.fail, every_s=60), 4.5)

    def test_leader_counts_afresh_when_its_term_is_announced_again(self) -> None:
        """The log in Redis does this after a time command of another process."""
        self.cluster.run(1)
        self.cluster.members[1].machine.leader_changed(1, self.cluster.term, True)
        self.assertEqual(self.cluster.timekeepers[0].now_ms(), 0)

    def test_new_leader_applies_earlier_times_before_it_proposes_one(self) -> None:
        self.grant(60)
        self.cluster.run(0.2)
        self.cluster.timekeepers[0].stop()
        self.cluster.run(8)  # Node 3 counts this time, and nobody records it.
        self.restart(2)
        self.cluster.cut.add(3)
        self.cluster.lead(2)
        lease = self.grant(5)
        self.cluster.run(0.5)

        self.cluster.cut.clear()
        self.cluster.lead(3)
        self.assertGreaterEqual(self.lifetime_s(lease, self.fail, every_s=60), 4.5)


class ProcedureTests(SynchronousTestCase):
    """A client on member 2 of a cluster whose leader is member 1."""

    def setUp(self) -> None:
        self.core = Core()
        self.cluster = FakeCluster(self.core.clock, write_timeout_s=1.0)
        self.application = Application(self.core.node, Handlers(), self.core.clock, Metrics())
        self.addCleanup(self.application.stop)
        keys = self.cluster.keys[2]
        self.application.add(KeyValueProcedures(keys), own=True)
        self.application.add(ClusterProcedures(keys, lambda: {"node": 2}), own=True)
        self.core.hub.local_providers.update(self.application.providers())
        self.core.hub.system_procedure_guards["$raft"] = SystemProcedureGuard("$raft", local=True)
        self.guest = self.member()

    def member(self, transport: str = "tcp", **more: Any) -> FakeClient:
        """Connect a client over ``transport``."""
        guest = FakeClient(self.core)
        guest.peer.transport = transport
        guest.hello(**more)
        return guest

    def call(self, name: str, guest: FakeClient | None = None, **arguments: Any) -> Any:
        """Call a ``$raft`` procedure, and return its result or the label of its error."""
        guest = guest or self.guest
        seq = guest.send(kinds.PULL, f"$raft.{name}", arguments)
        self.cluster.run(0.1)
        answer = guest.reply_to(seq)
        if answer.kind == kinds.ERROR:
            return errors.BY_CODE[answer.get(kinds.ERROR_CODE)].label
        return decode_body(answer.body, answer.codec, Any)

    def test_put_and_get(self) -> None:
        self.assertEqual(self.call("put", key="a", value="ü"), {"revision": 1, "previous": 0})
        self.assertEqual(
            self.call("put", key="b", data=base64.b64encode(b"\xff").decode()), {"revision": 2, "previous": 0}
        )
        self.assertEqual(
            self.call("get", key="a"), {"key": "a", "revision": 1, "create_revision": 1, "version": 1, "value": "ü"}
        )
        self.assertEqual(self.call("get", key="b")["data"], base64.b64encode(b"\xff").decode())
        self.assertEqual(self.call("get", key="c"), "not_found")
        for wrong in ({}, {"value": "a", "data": "YQ=="}, {"value": 1}):
            self.assertEqual(self.call("put", key="a", **wrong), "bad_body")

    def put_internal_keys(self) -> list[str]:
        """Write one key of each internal kind as the node itself does, and return their names."""
        names = ["relay.config.default/a", "relay.internal.x", "relay.level", "relay.shared.revoked.1", "relay.slots"]
        written = Deferred.fromCoroutine(self.cluster.keys[2].execute(Txn(tuple(Put(name, b"1") for name in names))))
        self.cluster.run(0.1)
        self.successResultOf(written)
        return names

    def test_requests_that_name_an_internal_key_are_denied(self) -> None:
        for key in self.put_internal_keys():
            self.assertEqual(self.call("get", key=key), "denied")
            self.assertEqual(self.call("put", key=key, value="2"), "denied")
            self.assertEqual(self.call("delete", key=key), "denied")
            self.assertEqual(self.call("txn", then=[], compare=[{"key": key, "what": "version"}]), "denied")
            for do in ("get", "put", "delete"):
                step = {"do": do, "key": key, "value": "2"}
                self.assertEqual(self.call("txn", then=[step]), "denied")
                self.assertEqual(self.call("txn", then=[], otherwise=[step]), "denied")

    def test_requests_for_a_prefix_skip_internal_keys(self) -> None:
        internal = self.put_internal_keys()
        own = ["relay.a", "relay.slotsx", "z"]
        for key in own:
            self.call("put", key=key, value="1")

        self.assertEqual([pair["key"] for pair in self.call("range")["pairs"]], own)
        self.assertEqual(self.call("range", limit=1)["next"], "relay.slotsx")
        events = self.successResultOf(Deferred.fromCoroutine(self.cluster.keys[2].watch("", 1).read(2)))
        self.assertEqual([event.pair.key for event in events], ["relay.a"])

        self.assertEqual(self.call("delete", prefix="relay.shared.revoked.")["deleted"], 0)
        self.assertEqual(self.call("txn", then=[{"do": "delete_prefix", "key": "rel"}])["outputs"], [2])
        self.assertEqual(self.call("delete", prefix="", revision=1), "bad_body")
        self.assertEqual(self.call("delete", prefix="")["deleted"], 1)
        self.assertEqual([pair.key for pair in self.cluster.keys[2].state.keys.pairs()], internal)

    def test_compare_and_swap(self) -> None:
        self.assertEqual(self.call("put", key="a", value="1", absent=True)["revision"], 1)
        self.assertEqual(self.call("put", key="a", value="2", absent=True), "conflict")
        self.assertEqual(self.call("put", key="a", value="2", revision=7), "conflict")
        self.assertEqual(self.call("put", key="a", value="2", revision=1)["revision"], 2)
        self.assertEqual(self.call("put", key="a", value="3", equals="1"), "conflict")
        self.assertEqual(self.call("put", key="a", value="3", equals="2")["revision"], 3)
        self.assertEqual(self.call("delete", key="a", revision=2), "conflict")
        self.assertEqual(self.call("delete", key="a", revision=3), {"revision": 4, "deleted": 1})
        self.assertEqual(self.call("delete"), "bad_body")

    def test_transaction_takes_conditions_and_steps(self) -> None:
        answer = self.call(
            "txn",
            compare=[{"key": "a", "what": "create"}],
            then=[{"do": "put", "key": "a", "value": "1"}],
            otherwise=[{"do": "get", "key": "a"}],
        )
        self.assertEqual(answer, {"revision": 1, "succeeded": True, "outputs": [0]})

        answer = self.call(
            "txn",
            compare=[{"key": "a", "what": "value", "relation": "!=", "value": "1"}],
            then=[],
            otherwise=[{"do": "get", "key": "a"}, {"do": "delete_prefix", "key": "b"}, {"do": "delete", "key": "x"}],
        )
        self.assertEqual(answer["succeeded"], False)
        self.assertEqual((answer["outputs"][0]["value"], answer["outputs"][2]), ("1", 0))

    def test_range_and_delete(self) -> None:
        for key in ("a", "b/1", "b/2"):
            self.call("put", key=key, value=key)
        answer = self.call("range", prefix="b/", limit=1)
        self.assertEqual(([pair["key"] for pair in answer["pairs"]], answer["next"]), (["b/1"], "b/2"))
        answer = self.call("range", prefix="b/", start="b/2")
        self.assertEqual(([pair["key"] for pair in answer["pairs"]], answer["next"]), (["b/2"], ""))
        self.assertEqual(self.call("range", end="b")["pairs"][0]["key"], "a")
        self.assertEqual(self.call("delete", prefix="b"), {"revision": 4, "deleted": 2})

    def test_only_stale_read_works_without_leader(self) -> None:
        self.call("put", key="a", value="1")
        self.cluster.lead(0)
        self.assertEqual(self.call("get", key="a"), "unavailable")
        self.assertEqual(self.call("get", key="a", stale=True)["value"], "1")

    def test_watch_streams_changes_until_cancelled(self) -> None:
        self.call("put", key="a/1", value="1")
        seq = self.guest.send(kinds.PULL, "$raft.watch", {"prefix": "a/", "revision": 1})
        self.call("put", key="a/2", value="2")
        self.call("put", key="b", value="2")
        self.call("delete", key="a/1")

        answers = [decode_body(message.body, message.codec, Any) for message in self.guest.inbox if message.seq == seq]
        events = [event for answer in answers for event in answer["events"]]
        self.assertEqual(answers[0], {"revision": 1, "events": []})
        self.assertEqual(
            [(event["type"], event["key"]) for event in events],
            [
                ("put", "a/1"),
                ("put", "a/2"),
                ("delete", "a/1"),
            ],
        )
        self.assertEqual(answers[-1]["revision"], 5)
        self.assertEqual(self.application.running, 1)

        self.guest.send(kinds.CANCEL, seq=seq)
        self.cluster.run(0.1)
        self.assertEqual(self.application.running, 0)
        self.assertEqual(len(self.cluster.keys[2]._listeners), 0)

        self.cluster.members[2].machine.state.keys.history.compacted = 3
        seq = self.guest.send(kinds.PULL, "$raft.watch", {"prefix": "a/", "revision": 3})
        failures = [message for message in self.guest.inbox if message.seq == seq and message.kind == kinds.ERROR]
        self.assertEqual(failures[0].get(kinds.ERROR_CODE), errors.Gone.code)

    def errors_of(self, seq: int) -> list[str]:
        """Return the labels of the errors that the call ``seq`` has received."""
        failures = [message for message in self.guest.inbox if message.seq == seq and message.kind == kinds.ERROR]
        return [errors.BY_CODE[failure.get(kinds.ERROR_CODE)].label for failure in failures]

    def test_watch_ends_without_a_majority(self) -> None:
        seq = self.guest.send(kinds.PULL, "$raft.watch", {})
        self.cluster.run(3)
        self.assertEqual(self.errors_of(seq), [])
        self.cluster.cut.add(2)
        self.cluster.run(3)
        self.assertEqual(self.errors_of(seq), ["unavailable"])

    def test_watch_does_not_start_without_a_majority(self) -> None:
        self.cluster.cut.add(2)
        self.assertEqual(self.call("watch", revision=1), "unavailable")

    def test_require_leader_is_accepted_and_has_no_effect(self) -> None:
        seqs = [self.guest.send(kinds.PULL, "$raft.watch", {"require_leader": value}) for value in (True, False)]
        self.cluster.run(0.1)
        self.cluster.cut.add(2)
        self.cluster.run(3)
        self.assertEqual([self.errors_of(seq) for seq in seqs], [["unavailable"]] * 2)

    def test_watches_share_one_check_that_ends_with_them(self) -> None:
        seqs = [self.guest.send(kinds.PULL, "$raft.watch", {}) for _ in range(3)]
        barriers = []
        self.cluster.members[2].read_index = lambda done: (barriers.append(done), done(None, None))
        self.cluster.run(3)
        for seq in seqs:
            self.guest.send(kinds.CANCEL, seq=seq)
        self.cluster.run(3)
        self.assertEqual(len(barriers), 1)

    def test_large_revision_is_split_across_watch_replies(self) -> None:
        self.patch(procedures, "ANSWER_BYTES_MAX", 1000)
        seq = self.guest.send(kinds.PULL, "$raft.watch", {"prefix": "", "revision": 1})
        steps = [{"do": "put", "key": f"k{number:02}", "value": "x" * 300} for number in range(20)]
        self.call("txn", then=steps)
        bodies = [message.body for message in self.guest.inbox if message.seq == seq]
        self.assertLess(max(map(len, bodies)), 2000)
        answers = [decode_body(body, kinds.JSON, Any) for body in bodies]
        self.assertEqual(
            [event["key"] for answer in answers for event in answer["events"]], [step["key"] for step in steps]
        )
        self.assertEqual(([*{answer["revision"] for answer in answers[:-1]}], answers[-1]["revision"]), ([1], 2))

    def test_range_is_paged_by_size(self) -> None:
        self.patch(procedures, "ANSWER_BYTES_MAX", 1000)
        for number in range(4):
            self.call("put", key=f"k{number}", value="x" * 400)
        answer = self.call("range")
        self.assertEqual((len(answer["pairs"]), answer["next"]), (2, "k2"))

    def test_control_characters_are_not_shown_as_text(self) -> None:
        """JSON escapes would make them six times as long."""
        self.call("put", key="a", value="\x01\n")
        self.call("put", key="b", value="\t\n")
        self.assertEqual(self.call("get", key="a")["data"], base64.b64encode(b"\x01\n").decode())
        self.assertEqual(self.call("get", key="b")["value"], "\t\n")

    def test_leases_are_granted_renewed_and_revoked(self) -> None:
        lease = self.call("lease_grant", ttl_s=10)["lease"]
        self.call("put", key="a", value="1", lease=lease)
        self.assertEqual(self.call("lease_keep", leases=[lease, 999]), {"lost": [999]})
        self.assertEqual(self.call("lease_revoke", lease=lease), {"deleted": 1})
        self.assertEqual(self.call("lease_revoke", lease=lease), "not_found")

    def test_client_numbered_write_is_applied_once(self) -> None:
        client = self.call("session_open")["session"]
        for _ in range(2):
            self.assertEqual(self.call("put", key="a", value="1", client=client, seq=1)["revision"], 1)
        self.assertEqual(self.call("put", key="a", value="1", client=client, seq=1, ack=1), "bad_body")
        self.assertEqual(self.call("put", key="a", value="1", client=client, seq=2, ack=1)["revision"], 2)
        self.assertEqual(self.call("put", key="a", value="1", client=client, seq=1), "gone")

        node = self.cluster.keys[2].state.sessions.all()[0]
        self.assertLess(node.id, 0)
        self.assertEqual(self.call("put", key="a", value="1", client=node.id, seq=99), "bad_body")
        self.assertEqual(self.call("put", key="a", value="1", client=-node.id, seq=99), "not_found")

        self.call("session_close", session=client)
        self.assertEqual(self.call("put", key="a", value="1", client=client, seq=3), "not_found")

    def test_closing_an_unknown_session_opens_no_sessions(self) -> None:
        self.assertEqual(self.call("session_close", session=10**9), "not_found")
        self.assertEqual(len(self.cluster.keys[2].state.sessions.all()), 1)

    def test_clients_can_be_candidates(self) -> None:
        lease = self.call("lease_grant", ttl_s=10)["lease"]
        answer = self.call("campaign", election="job", candidate="me", lease=lease, value="here")
        self.assertEqual((answer["state"], answer["value"]), ("on-duty", "here"))
        token = answer["token"]
        self.call("campaign", election="job", candidate="you", lease=lease)
        self.assertEqual(self.call("election", election="job", candidate="you")["state"], "standby")

        answer = self.call("resign", election="job", candidate="me")
        self.assertEqual((answer["state"], answer["candidate"], answer["candidates"]), ("out", "you", ["you"]))
        self.assertGreater(answer["token"], token)

    def test_group_procedures_reach_the_group(self) -> None:
        self.assertEqual(self.call("status"), {"node": 2})
        self.assertEqual(self.call("transfer", node=3), {"leader": 3})
        self.assertEqual(self.call("member_add", node=4), "unsupported")
        self.assertIn("index", self.call("snapshot"))

    # --- access checks --------------------------------------------------------------------------------------------

    def test_websocket_and_tls_clients_are_not_trusted(self) -> None:
        for transport in ("ws", "wss", "tls"):
            self.assertEqual(self.call("status", self.member(transport)), "denied")
        remote = self.member()
        remote.peer.local = False
        self.assertEqual(self.call("status", remote), "denied")
        self.assertEqual(self.call("status", self.member("unix")), {"node": 2})

    def test_local_tenant_session_is_denied(self) -> None:
        self.assertEqual(self.call("status", self.member(realm="tenant")), "denied")

    def test_no_permission_lets_a_tenant_back_up_all_realms(self) -> None:
        guard = SystemProcedureGuard("$backup", local=False)
        self.core.permit = Permit(call=("$backup.**",))
        self.member()
        self.member(realm="tenant")
        operator, tenant = list(self.core.hub.sessions.values())[-2:]
        guard(operator, "$backup.start")
        self.assertIn("all realms", str(self.assertRaises(errors.Denied, guard, tenant, "$backup.start")))

    def test_restricted_local_session_is_denied(self) -> None:
        self.core.permit = Permit(call=("math.**", "*.status"))
        self.assertEqual(self.call("status", self.member()), "denied")

    def test_raft_permission_must_be_explicit(self) -> None:
        self.core.hub.system_procedure_guards["$raft"] = SystemProcedureGuard("$raft", local=False)
        self.core.permit = EVERYTHING
        self.assertEqual(self.call("status", self.member()), "denied")

        self.core.permit = Permit(call=("$raft.status", "$raft.lease_*", "**"))
        remote = self.member("wss")
        remote.peer.local = False
        self.assertEqual(self.call("status", remote), {"node": 2})
        self.assertEqual(self.call("put", remote, key="a", value="1"), "denied")

        self.core.permit = Permit(call=("$raft.**",))
        self.assertEqual(self.call("put", self.member("wss"), key="a", value="1")["revision"], 1)

    def test_access_check_cannot_be_bypassed(self) -> None:
        codes = []
        for kind, name, fields in (
            (kinds.PUSH, "$raft.status", {}),
            (kinds.PULL, "x", {"procedure": "$raft.status"}),
            (kinds.PULL, "$raft.status", {"user": "ann"}),
            (kinds.PULL, "$raft.status", {"procedure": "x"}),
            (kinds.PULL, "$other.status", {}),
            (kinds.PULL, "$raft", {}),
            (kinds.REGISTER, "$raft.more", {}),
            (kinds.SUBSCRIBE, "$raft.more", {}),
            (kinds.PUBLISH, "$raft.more", {}),
        ):
            seq = self.guest.send(kind, name, **fields)
            answer = self.guest.reply_to(seq)
            codes.append(errors.BY_CODE[answer.get(kinds.ERROR_CODE)].label)
        self.assertEqual(codes, ["denied"] * 5 + ["no_provider"] + ["denied"] * 3)
