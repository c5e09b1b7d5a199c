"""Tests that the shared tables and the application's keys have separate limits."""

from __future__ import annotations

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.coordination.key_quota import with_shared_space
from relay.cluster.coordination.shared_tables import row_key
from relay.cluster.kv.commands import Campaign, Compare, Delete, Grant, Limits, OpenSession, Put, Txn
from relay.errors import Full
from relay.test.support.fakes_raft import FakeCluster


def put(*keys, value=b""):
    return Txn(tuple(Put(key, value) for key in keys))


ROWS = put(*(row_key("revoked", name) for name in "abcde"), value=b"x" * 100)


class KeyQuotaTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = FakeCluster(Clock(), limits=with_shared_space(Limits(keys_max=2, bytes_max=100)))
        self.cluster.run(1)
        self.keys = self.cluster.keys[2]

    def finish(self, coroutine):
        result = Deferred.fromCoroutine(coroutine)
        self.cluster.run(1)
        return result

    def accept(self, operation):
        return self.successResultOf(self.finish(self.keys.execute(operation)))

    def refuse(self, operation):
        return self.failureResultOf(self.finish(self.keys.execute(operation)), Full).getErrorMessage()

    def test_rows_take_no_space_from_the_application(self):
        self.accept(ROWS)
        self.accept(put("a", "b"))
        self.assertEqual(self.refuse(put("c")), "2 keys are the limit")

    def test_application_takes_no_space_from_the_tables(self):
        self.accept(put("a", "b"))
        self.accept(ROWS)

    def test_rows_are_counted_after_a_snapshot_and_a_deletion(self):
        self.accept(ROWS)
        machine = self.cluster.members[2].machine
        machine.restore(list(machine.snapshot()))
        self.accept(Txn((Delete(row_key("revoked", "a")),)))
        self.accept(put("a", "b"))
        self.refuse(put("c"))

    def test_bytes_are_limited(self):
        self.accept(put("a", value=b"x" * 99))
        self.assertIn("100 bytes", self.refuse(put("a", value=b"x" * 100)))

    def test_writes_in_flight_count(self):
        first = Deferred.fromCoroutine(self.keys.execute(put("a", "b")))
        self.refuse(put("c"))
        self.successResultOf(first)

    def test_branch_that_does_not_run_needs_no_space(self):
        self.accept(put("a", "b"))
        self.assertFalse(self.accept(Txn((Put("c", b""),), compare=(Compare("a", "create", "=", 0),))).succeeded)

    def test_candidates_count(self):
        self.accept(put("a"))
        (lease,) = self.accept(Grant(60_000)).ids
        self.refuse(Campaign("chief", "ann", lease, b""))

    def test_repeated_command_gets_its_stored_result(self):
        (session,) = self.accept(OpenSession()).ids
        first = self.successResultOf(self.finish(self.keys.execute_in_session(put("a"), session, 1, 0)))
        self.accept(Txn((Delete("a"),)))
        self.accept(put("b", "c"))
        again = self.successResultOf(self.finish(self.keys.execute_in_session(put("a"), session, 1, 0)))
        self.assertEqual(again, first)
        self.failureResultOf(self.finish(self.keys.execute_in_session(put("a"), session, 2, 0)), Full)
