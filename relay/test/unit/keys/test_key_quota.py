"""Tests that the shared tables and the application's keys have separate limits."""

from __future__ import annotations

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.errors import Full
from relay.keys.key_quota import with_shared_space
from relay.keys.kv.commands import (
    Campaign,
    Compare,
    Delete,
    Grant,
    KeepAlive,
    Limits,
    OpenSession,
    Put,
    SetLimits,
    Txn,
)
from relay.keys.shared_tables import row_key
from relay.node.capacity import key_problems
from relay.node.config_sources.app_config import entry_key
from relay.node.config_sources.records import record_key
from relay.test.support.fakes_raft import FakeCluster


def put(*keys, value=b""):
    return Txn(tuple(Put(key, value) for key in keys))


ROWS = put(*(row_key("revoked", name) for name in "abcde"), value=b"x" * 100)


class QuotaCase(SynchronousTestCase):
    limits = Limits()
    options = {}

    def setUp(self):
        self.cluster = FakeCluster(Clock(), limits=self.limits, **self.options)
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


class KeyQuotaTests(QuotaCase):
    limits = with_shared_space(Limits(keys_max=2, bytes_max=100))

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


class LoweredQuotaTests(QuotaCase):
    """A key group has a quota of 2 keys and 100 bytes, and was filled under a larger one."""

    limits = Limits(keys_max=2, bytes_max=100)

    def fill(self, operation):
        for each in (SetLimits(Limits()), operation, SetLimits(self.limits)):
            self.keys.propose_unnumbered(each, lambda result, error: None)
        self.cluster.run(1)

    def test_key_is_deleted_above_the_limit_on_keys(self):
        self.fill(put("a", "b", "c", "d"))
        self.assertEqual(self.accept(Txn((Delete("a"),))).outputs, (1,))

    def test_key_is_deleted_above_the_limit_on_bytes(self):
        self.fill(put("a", "b", value=b"x" * 200))
        self.assertEqual(self.accept(Txn((Delete("a"),))).outputs, (1,))

    def test_deleted_key_makes_no_room_above_the_quota(self):
        self.fill(put("a", "b", "c", "d"))
        self.accept(Txn((Delete("a"),)))
        self.assertEqual(self.refuse(put("a")), "2 keys are the limit")

    def test_configured_quota_is_reported(self):
        self.fill(put("a", "b", "c"))
        self.assertEqual(self.keys.usage(), (3, 2, 3, 100))

    def test_state_machine_enforces_the_quota_again_once_the_keys_fit(self):
        self.fill(put("a", "b", "c"))
        self.accept(Txn((Delete("a"),)))
        self.assertEqual(self.keys.state.limits, self.limits)


def document(realm, name, size=1):
    return put(entry_key(realm, name), value=b"x" * size)


class RealmShareTests(QuotaCase):
    """Each realm's documents may take 2 keys and 200 bytes."""

    limits = with_shared_space(Limits(keys_max=10, bytes_max=1000))

    def setUp(self):
        self.percent = 20
        self.options = {"documents_percent": lambda: self.percent}
        super().setUp()

    def test_documents_are_limited_by_number(self):
        self.accept(document("eve", "a"))
        self.accept(document("eve", "b"))
        self.assertIn("2 documents (limits.realm_documents_percent)", self.refuse(document("eve", "c")))

    def test_documents_are_limited_by_size(self):
        self.accept(document("eve", "a", 100))
        self.assertIn("200 bytes", self.refuse(document("eve", "b", 100)))

    def test_other_realms_and_other_keys_are_not_affected(self):
        self.accept(document("eve", "a", 180))
        self.accept(document("eve/2", "a", 170))
        self.accept(put("a", "b", "c", value=b"x" * 100))

    def test_deleting_makes_room(self):
        self.accept(document("eve", "a", 180))
        self.accept(Txn((Delete(entry_key("eve", "a")),)))
        self.accept(document("eve", "b", 180))

    def test_realm_above_its_share_can_shrink_a_document(self):
        self.accept(document("eve", "a", 180))
        self.percent = 1
        self.accept(document("eve", "a", 170))

    def test_writes_in_flight_count(self):
        first = Deferred.fromCoroutine(self.keys.execute(document("eve", "a", 100)))
        self.refuse(document("eve", "b", 100))
        self.successResultOf(first)

    def test_documents_are_counted_after_a_snapshot(self):
        self.accept(document("eve", "a", 100))
        machine = self.cluster.members[2].machine
        machine.restore(list(machine.snapshot()))
        self.refuse(document("eve", "b", 100))

    def test_records_of_a_source_are_not_charged(self):
        self.accept(put(*(record_key("eve", name) for name in "abc")))


class SingleNodeShareTests(RealmShareTests):
    """A single node's limits have no added space."""

    limits = Limits(keys_max=10, bytes_max=1000)


class WritesInFlightTests(QuotaCase):
    options = {"writes_max": 2}

    def setUp(self):
        super().setUp()
        (self.lease,) = self.accept(Grant(60_000)).ids

    def fill_with(self, operation):
        for _ in range(2):
            Deferred.fromCoroutine(self.keys.execute(operation))
        self.failureResultOf(Deferred.fromCoroutine(self.keys.execute(operation)), Full)

    def test_writes_do_not_block_a_renewal(self):
        self.fill_with(put("a"))
        self.assertEqual(self.accept(KeepAlive((self.lease,))).ids, ())

    def test_documents_do_not_block_other_writes(self):
        self.fill_with(document("eve", "a"))
        self.assertTrue(self.accept(put("a")).succeeded)


class KeyProblemTests(QuotaCase):
    limits = with_shared_space(Limits(keys_max=10, bytes_max=1000, leases_max=2))
    options = {"watches_max": 2}

    def problem(self):
        (problem,) = key_problems(self.keys)
        self.assertEqual((problem.kind, problem.unready), ("capacity", False))
        return problem

    def test_keys_with_room_are_no_problem(self):
        self.accept(document("eve", "a", 870))
        self.assertEqual(list(key_problems(self.keys)), [])

    def test_realm_with_the_largest_documents_is_named(self):
        self.accept(document("ann", "a", 100))
        self.accept(document("eve's", "a", 780))
        self.assertIn('the documents of realm "eve\'s" take the most', self.problem().message)

    def test_realm_with_the_most_documents_is_named(self):
        for name in "abcdefghi":
            self.accept(document("eve", name))
        self.assertIn("limit on keys is used; the documents of realm 'eve'", self.problem().message)

    def test_public_description_names_no_realm(self):
        self.accept(document("eve", "a", 900))
        self.assertNotIn("eve", str(self.problem().describe_publicly()))

    def test_realm_with_few_documents_is_not_blamed(self):
        self.accept(document("eve", "a"))
        self.accept(put("a", value=b"x" * 900))
        self.assertNotIn("realm", self.problem().message)

    def test_watches_are_a_problem_until_they_are_closed(self):
        watches = [self.keys.watch("", 0) for _ in range(2)]
        self.assertIn("keys.watches_max", self.problem().message)
        watches[0].close()
        self.assertEqual(list(key_problems(self.keys)), [])

    def test_watches_do_not_displace_the_nodes_own_listeners(self):
        for _ in range(2):
            self.keys.watch("", 0)
        changes = []
        self.keys.listen("", changes.append)
        self.accept(put("a"))
        self.assertEqual(len(changes), 1)
