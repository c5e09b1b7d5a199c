"""Shows that the checks of the ``faults`` campaign can fail."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.raft.types import Entry, HardState
from relay.store.filesystem import OsFileSystem
from relay.store.wal.log import WriteAheadLog
from relay.store.wal.writer import GroupWrite, LogOptions
from relay.test.campaigns.faults import rollout_plugin, rollouts
from relay.test.campaigns.faults.canaries import differences
from relay.test.campaigns.faults.command import create_parser
from relay.test.campaigns.faults.data_faults import flip_bit, revert_pages
from relay.test.campaigns.faults.holder_ledger import LOCK, FencedResource, Write, check_takeover
from relay.test.campaigns.faults.job_ledger import Attempt, Cancellation, Job, find_problems
from relay.test.campaigns.faults.jobs import FAILURE, compare_failure
from relay.test.campaigns.faults.key_record import Record
from relay.test.campaigns.faults.ledger import Ledger
from relay.test.campaigns.faults.mqtt import MqttLedger
from relay.test.campaigns.faults.presence import BackEnd, compare_facts
from relay.test.campaigns.faults.producers import Load
from relay.test.campaigns.faults.raft_cluster import RaftCluster
from relay.test.campaigns.faults.raft_logs import GROUP, log_differences
from relay.test.campaigns.faults.receiver_ledger import Receiver, Sent, check_receivers
from relay.test.campaigns.faults.retained import compare_values
from relay.test.campaigns.faults.session_faults import revocation_problems
from relay.test.campaigns.faults.settings import JOB_LEASE_S
from relay.test.campaigns.faults.subscriptions import PatternSubscriber
from relay.test.campaigns.faults.wills import check_statuses, check_testaments

OPTIONS = LogOptions(
    segment_bytes=1 << 20,
    record_bytes_max=64 << 10,
    batch_bytes_max=256 << 10,
    submission_bytes_max=256 << 10,
    queue_bytes_max=1 << 20,
    groups_max=64,
    conf_state_bytes_max=256,
)


class RecordTests(SynchronousTestCase):
    def setUp(self):
        self.record = Record()

    def call(self, action: str, argument: Any, end: str, result: Any = None, revision: int = 0) -> None:
        call = self.record.begin("k", action, argument, 1.0)
        self.record.end(call, end, 2.0, result, revision)

    def test_correct_history_has_no_problems(self):
        """A valid history passes. A write with an unknown outcome may be present or absent."""
        self.call("write", "a", "done", revision=2)
        self.call("read", None, "done", "a")
        self.call("write", "b", "unknown")
        self.call("write", "c", "unknown")
        self.call("cas", ("a", "d"), "refused")
        history = [(2, "k", "a"), (3, "k", "c")]
        self.assertEqual((self.record.lost(history), self.record.problems(history)), ([], []))
        self.assertEqual(self.record.counts(), {"acknowledged": 1, "reads": 1, "unknown": 2, "refused": 1})

    def test_lost_write_is_detected(self):
        self.call("write", "a", "done", revision=2)
        self.assertEqual(len(self.record.lost([])), 1)
        self.assertEqual(len(self.record.lost([(3, "k", "a")])), 1)

    def test_reverted_write_is_detected_without_a_history(self):
        self.call("write", "a", "done", revision=2)
        self.assertEqual(self.record.reverted({"k": 2}), [])
        self.assertEqual(len(self.record.reverted({"k": 1})), 1)

    def test_unexpected_writes_are_detected(self):
        """A stored write is reported if it failed as not done, is duplicated, or was never sent."""
        self.call("write", "a", "not_done")
        self.call("write", "b", "done", revision=3)
        problems = self.record.problems([(2, "k", "a"), (3, "k", "b"), (4, "k", "b"), (5, "k", "z")])
        self.assertEqual(
            problems,
            [
                "k = a was written, though its client heard not_done",
                "k = b was written 2 times",
                "k = z was written by nobody",
            ],
        )

    def test_stale_read_is_detected(self):
        self.call("write", "a", "done", revision=2)
        self.call("write", "b", "done", revision=3)
        self.call("read", None, "done", "a")
        history = [(2, "k", "a"), (3, "k", "b")]
        self.assertEqual(self.record.problems(history), ["the operations of a key are not linearizable"])

    def test_recovery_counts_only_later_writes(self):
        record = self.record
        before = record.begin("k", "write", "a", 1.0)
        after = record.begin("k", "write", "b", 3.0)
        record.end(before, "done", 4.0)
        self.assertIsNone(record.recovered_s(2.0))
        record.end(after, "done", 5.0)
        self.assertEqual(record.recovered_s(2.0), 5.0)


class LedgerTests(SynchronousTestCase):
    def setUp(self):
        self.ledger = Ledger()

    def violations(self) -> dict[str, int]:
        problems = self.ledger.end_round()
        counts = self.ledger.counts
        kinds = ("lost", "doubled", "gaps", "done_after_all", "out_of_order", "not_linearizable")
        wrong = {kind: counts.pop(kind) for kind in kinds if kind in counts}
        self.assertEqual(len(problems), sum(wrong.values()))
        return wrong

    def test_history_violations_are_detected(self):
        """A message with an unknown outcome may be stored. An acknowledged one must be, once and at its offset."""
        self.ledger.published("a", 1, 10)
        self.ledger.failed(11, "unknown")
        self.ledger.history("a", [(1, 10), (2, 11)])
        self.assertEqual(self.violations(), {})
        self.ledger.published("a", 3, 12)
        self.ledger.failed(13, "not_done")
        self.ledger.history("a", [(3, 11), (4, 12), (5, 13)])
        self.assertEqual(self.violations(), {"lost": 1, "doubled": 1, "done_after_all": 1})

    def test_subscriber_gaps_and_duplicates_are_detected(self):
        """A subscriber may start early and end late, but a gap, a duplicate or a late start is reported."""
        stored = [(offset, offset * 10) for offset in range(2, 6)]
        for offsets, gaps in (((1, 2, 3, 4, 5, 6), 0), ((3, 4, 5), 0), ((3, 5), 1), ((3, 4, 4, 5), 1), ((4, 5), 1)):
            self.ledger.followed("ann", "a", [(offset, offset * 10) for offset in offsets], stored, 3)
            self.assertEqual(self.violations().get("gaps", 0), gaps, offsets)

    def test_notice_excuses_only_the_gap_and_the_rollback_next_to_it(self):
        stored = [(1, 10), (2, 20), (3, 30), (4, 40)]
        for received, expected in (
            ([(1, 10), (2, 99), None, (4, 40)], {}),
            ([(1, 10), None, (2, 20), (4, 40)], {"gaps": 1}),
            ([(1, 10), (3, 30), None, (4, 40)], {"gaps": 1}),
            ([(1, 10), None, *stored], {"gaps": 1}),
        ):
            self.ledger.followed("ann", "a", received, stored, 1)
            self.assertEqual(self.violations(), expected, received)

    def test_redelivery_after_settlement_is_detected(self):
        """A settled message may be redelivered in the same round, but not in a later one or at another offset."""
        for number in (10, 11):
            self.ledger.put("q", number - 9, number)
        self.ledger.delivered("q", 1, 10)
        self.ledger.settled(10)
        self.ledger.delivered("q", 1, 10)
        self.assertEqual(self.violations(), {"lost": 1})
        self.ledger.delivered("q", 1, 10)
        self.ledger.delivered("q", 3, 12)
        self.ledger.delivered("q", 4, 12)
        self.assertEqual(self.violations(), {"doubled": 2})

    def test_append_before_a_completed_operation_is_detected(self):
        """Concurrent appends may complete in any order, but a later one cannot get an earlier offset."""
        order = self.ledger.order
        bound = order.bound("a")
        order.appended("ann", "a", 10, bound, ("e", 3))
        order.appended("bob", "a", 11, bound, ("e", 1))
        self.assertEqual(self.violations(), {})
        order.appended("bob", "a", 12, order.bound("a"), ("e", 2))
        self.assertEqual(self.violations(), {"not_linearizable": 1})
        order.appended("bob", "a", 13, order.bound("a"), ("new epoch", 1))
        self.assertEqual(self.violations(), {})

    def test_unknown_append_cannot_precede_its_call(self):
        order = self.ledger.order
        order.seen("q", 10, ("", 5))
        for number, offset, expected in ((11, 6, {}), (12, 4, {"not_linearizable": 1})):
            order.unknown(number, order.bound("q"))
            order.seen("q", number, ("", offset))
            self.assertEqual(self.violations(), expected)

    def test_stale_history_is_detected(self):
        """A read must include whatever was acknowledged, delivered or read before it was called."""
        order = self.ledger.order
        concurrent = order.bound("a")
        order.read("a", order.bound("a"), ("e", 2))
        order.read("a", concurrent, ("e", 1))
        order.read("a", order.bound("a"), ("e", 2))
        self.assertEqual(self.violations(), {})
        for last in (("e", 1), ("another epoch", 9)):
            order.read("a", order.bound("a"), last)
            self.assertEqual(self.violations(), {"not_linearizable": 1})

    def test_reordered_sender_is_detected(self):
        bound = self.ledger.order.bound("a")
        self.ledger.order.appended("ann", "a", 11, bound, ("e", 1))
        self.ledger.order.appended("ann", "a", 10, bound, ("e", 2))
        self.assertEqual(self.violations(), {"out_of_order": 1})

    def test_queue_offsets_must_agree(self):
        """A put is delivered at its acknowledged offset, which no other put has."""
        self.ledger.put("q", 1, 10)
        self.ledger.delivered("q", 2, 10)
        self.assertEqual(self.violations(), {"not_linearizable": 1})
        self.ledger.delivered("q", 3, 11)
        self.ledger.put("q", 4, 11)
        self.assertEqual(self.violations(), {"not_linearizable": 1})
        self.ledger.delivered("q", 5, 12)
        self.ledger.delivered("q", 5, 13)
        self.assertEqual(self.violations(), {"not_linearizable": 1})

    def test_ordering_key_violation_is_detected(self):
        """A message may be redelivered late, but its first delivery must be in order."""
        for offset in (1, 3, 1):
            self.ledger.delivered("q", offset, offset * 10, ordered=True)
        self.assertEqual(self.violations(), {})
        self.ledger.delivered("q", 2, 20, ordered=True)
        self.assertEqual(self.violations(), {"out_of_order": 1})

    def test_in_memory_offsets_must_be_consecutive(self):
        """Offsets are consecutive within an epoch, except directly after a notice (!)."""
        for received, expected in (
            ("a1 a2 b1 b2", {}),
            ("a1 ! a3", {}),
            ("a1 a3", {"gaps": 1}),
            ("a1 ! a2 a4", {"gaps": 1}),
            ("a1 a2 ! a2", {"out_of_order": 1}),
        ):
            events = [None if word == "!" else ((word[0], int(word[1])), int(word, 16)) for word in received.split()]
            self.ledger.followed_in_memory("ann", "c", events)
            self.assertEqual(self.violations(), expected, received)

    def test_in_memory_loss_needs_a_new_epoch(self):
        self.ledger.published_in_memory("c", ("a", 1), 10)
        self.ledger.history_in_memory("c", "b", [])
        self.assertEqual(self.violations(), {})
        self.ledger.published_in_memory("c", ("b", 1), 11)
        self.ledger.history_in_memory("c", "b", [])
        self.assertEqual(self.violations(), {"lost": 1})


class MqttLedgerTests(SynchronousTestCase):
    """Even numbers have QoS 1, and odd ones QoS 2."""

    def test_violations_are_detected(self):
        for history, received, expected in (
            ([1, 2, 2, 3], [2, 1, 2, 3, 2], set()),
            ([1, 2], [1, 2], {"lost"}),
            ([1, 2, 3], [1, 3], {"lost"}),
            ([1, 2, 3, 3], [1, 2, 3], {"doubled"}),
            ([1, 2, 3], [1, 2, 3, 1], {"doubled"}),
            ([1, 2, 3], [3, 2, 1], {"out_of_order"}),
            ([1, 2, 3], [1, 2, 3, 4], {"unstored"}),
        ):
            ledger = MqttLedger()
            problems = ledger.check([1, 2, 3], history, {"ann": received})
            self.assertEqual(set(+ledger.counts) - {"acknowledged"}, expected, received)
            self.assertEqual(len(problems), len(expected), received)

    def test_different_publishers_have_no_order(self):
        ledger = MqttLedger()
        ledger.publishers = {1: "bob", 3: "carl"}
        self.assertEqual(ledger.check([1, 3], [1, 3], {"ann": [3, 1]}), [])

    def test_violations_of_qos_0_are_detected(self):
        """The signal -1 is published with QoS 1, and -2 with QoS 0."""
        for deliveries, expected in (
            ([(-1, 0), (-2, 0), (-1, 0)], []),
            ([(-2, 0), (-2, 0)], ["1 MQTT messages were delivered twice to ann with QoS 0: [-2]"]),
            ([(-1, 1)], ["1 MQTT messages were delivered to ann with a QoS above 0: [-1]"]),
        ):
            self.assertEqual(MqttLedger().check_signals("ann", deliveries), expected)

    def test_violations_of_a_shared_subscription_are_detected(self):
        for received, qos, expected in (
            ([3, 2, 1, 2], 2, set()),
            ([1, 2], 1, {"lost"}),
            ([1, 2, 3, 3], 2, {"doubled"}),
            ([1, 2, 3, 3], 1, set()),
            ([1, 2, 3, 4], 1, {"unstored"}),
        ):
            ledger = MqttLedger()
            ledger.check([], [1, 2, 3], {})
            problems = ledger.check_group([1, 2, 3], [(number, qos) for number in received])
            self.assertEqual(set(+ledger.counts) - {"shared"}, expected, received)
            self.assertEqual(len(problems), len(expected), received)

    def test_duplicate_in_a_later_round_is_detected(self):
        ledger = MqttLedger()
        self.assertEqual(ledger.check([1], [1], {"ann": [1]}), [])
        problems = ledger.check([], [], {"ann": [1]})
        self.assertEqual(problems, ["1 MQTT messages were delivered twice to ann with QoS 2: [1]"])


class RetryTests(SynchronousTestCase):
    def test_loss_repetition_and_disorder_are_detected(self):
        load = Load([], ["a"], [])
        load.acknowledged["a"] = 3
        self.assertEqual(load.compare("a", [0, 1, 2]), [])
        for stored in ([0, 1], [0, 1, 1, 2], [0, 2, 1]):
            self.assertEqual(len(load.compare("a", stored)), 1, stored)


class JobTests(SynchronousTestCase):
    def problems(self, attempts=(), answers=(), due_s=0, **options):
        """Check a job. Each cancellation begins at time 9, and gets its answer at 10."""
        cancellations = [Cancellation(9, 10, outcome) for outcome in answers]
        problems = find_problems(Job("q", due_s, 1, list(attempts), cancellations), **options)
        return [problem.removeprefix("job 1 of q ") for problem in problems]

    def test_delivery_after_the_answer_is_found(self):
        problems = self.problems([Attempt(12, 13)], ["cancelled"])
        self.assertEqual(problems, ["was delivered 2.0 s after the answer `cancelled`"])

    def test_cancellation_of_a_running_job_is_found(self):
        problems = self.problems([Attempt(5, 11)], ["cancelled"])
        self.assertEqual(problems, ["was reported as cancelled while a worker had it"])

    def test_job_may_be_cancelled_after_its_worker_has_lost_it(self):
        self.assertEqual(self.problems([Attempt(5, 8)], ["cancelled"]), [])

    def test_job_may_be_cancelled_after_its_lease(self):
        self.assertEqual(self.problems([Attempt(10 - JOB_LEASE_S)], ["cancelled"], due_s=-JOB_LEASE_S), [])

    def test_second_cancellation_is_found(self):
        self.assertEqual(self.problems(answers=["cancelled", "cancelled"]), ["was cancelled twice"])

    def test_false_gone_is_found(self):
        self.assertEqual(self.problems([Attempt(12, 13)], ["gone"]), ["was reported as gone while it was waiting"])

    def test_job_may_be_gone_after_an_unknown_outcome(self):
        self.assertEqual(self.problems(answers=["unknown", "gone"]), [])

    def test_job_that_a_refused_cancellation_has_deleted_is_found(self):
        self.assertEqual(self.problems(answers=["not_done"]), ["is neither cancelled nor delivered"])

    def test_early_delivery_is_found(self):
        self.assertEqual(self.problems([Attempt(5, 6)], due_s=7), ["was delivered before it was due"])

    def test_wrong_clock_excuses_an_early_delivery(self):
        self.assertEqual(self.problems([Attempt(5, 6)], due_s=7, clocks_were_right=False), [])

    def test_lost_failure_is_found(self):
        shown = ({"deliveries": 1, "last_error": FAILURE}, {"deliveries": 1}, {"last_error": FAILURE})
        self.assertEqual([len(compare_failure(Job("q", 0), job)) for job in shown], [0, 1, 1])


class HolderTests(SynchronousTestCase):
    def setUp(self):
        self.resource = FencedResource()
        self.write(1, (1, 5), at_s=1)

    def write(self, node, token, at_s, is_certain=False):
        self.resource.write(Write(LOCK, f"holder {node}", node, token, at_s, is_certain))

    def assert_found(self, *texts):
        problems = self.resource.take_problems()
        self.assertEqual(len(problems), len(texts), problems)
        for text, problem in zip(texts, problems, strict=True):
            self.assertIn(text, problem)

    def test_late_write_of_a_paused_holder_is_only_rejected(self):
        self.write(2, (2, 1), at_s=8)
        self.write(1, (1, 5), at_s=2, is_certain=True)
        self.write(1, (1, 5), at_s=9)
        self.assert_found()
        self.assertEqual(self.resource.rejected, 2)

    def test_repeated_token_is_found(self):
        self.write(2, (1, 5), at_s=8)
        self.assert_found("follows one with (1, 5)")

    def test_accepted_former_holder_is_found(self):
        self.write(2, (1, 4), at_s=8)
        self.write(1, (1, 5), at_s=9)
        self.assert_found("follows one with (1, 5)", "was accepted after its successor")

    def test_two_holders_at_once_are_found(self):
        self.write(2, (1, 6), at_s=8)
        self.write(1, (1, 5), at_s=9, is_certain=True)
        self.assert_found("still held it")

    def test_successor_is_on_another_node_and_begins_after_the_fault(self):
        self.write(2, (1, 6), at_s=8)
        self.assertEqual(self.resource.successor(1, since_s=0).node, 2)
        self.assertIsNone(self.resource.successor(2, since_s=2))

    def test_late_successor_is_found(self):
        successor = Write(LOCK, "holder", 2, (1, 6), 10)
        self.assertEqual(len(check_takeover(successor, struck_s=2, led_s=2.5, allowed_s=7)), 1)

    def test_time_without_a_leader_does_not_count(self):
        successor = Write(LOCK, "holder", 2, (1, 6), 10)
        self.assertEqual(check_takeover(successor, struck_s=2, led_s=3.5, allowed_s=7), [])


class RetainedValueTests(SynchronousTestCase):
    def test_equal_values_have_no_problems(self):
        self.assertEqual(compare_values("site 0", {"a": "new"}, {"a": "new"}), [])

    def test_missing_value_is_found(self):
        self.assertEqual(len(compare_values("site 0", {"a": "new"}, {})), 1)

    def test_outdated_value_is_found(self):
        self.assertEqual(len(compare_values("site 0", {"a": "new"}, {"a": "old"})), 1)

    def test_deleted_value_that_is_still_there_is_found(self):
        self.assertEqual(len(compare_values("site 0", {}, {"a": "old"})), 1)


class WebhookTests(SynchronousTestCase):
    def setUp(self):
        self.back_end = BackEnd()
        self.back_end.events["1"] = {"event": "user_online", "user": "ann"}

    def test_missing_counterpart_is_detected(self):
        problems = compare_facts("it", self.back_end.facts(), set())
        self.assertEqual(problems, ["it wrongly believes [('user_online', 'ann')]"])

    def test_false_counterpart_is_detected(self):
        self.back_end.events["1-end"] = {"event": "user_offline", "user": "ann"}
        problems = compare_facts("it", self.back_end.facts(), {("user_online", "ann")})
        self.assertEqual(problems, ["it does not know [('user_online', 'ann')]"])


class PatternTests(SynchronousTestCase):
    def setUp(self):
        self.subscriber = PatternSubscriber()
        self.subscriber.event_received(SimpleNamespace(name="known", value=1))

    def test_missed_new_channel_is_detected(self):
        problems = self.subscriber.compare({"known": [1], "new": [2]})
        self.assertEqual(problems, ["got [] of new for [2], without notice"])

    def test_notice_excuses_only_unknown_channels(self):
        self.subscriber.gap_reported(1)
        problems = self.subscriber.compare({"known": [1, 3], "new": [2]})
        self.assertEqual(problems, ["got [1] of known for [1, 3], without notice"])


class DataAtRestTests(SynchronousTestCase):
    """The checks of canaries, tokens and rebuilds, and the damage that they are meant to find."""

    def test_changed_canaries_are_detected(self):
        stored = {"a": [(1, b"x"), (2, b"y")]}
        self.assertEqual(differences("node 1", stored, stored), [])
        for actual in ([], [(2, b"y")], [(1, b"x"), (2, b"z")], [(1, b"x"), (3, b"y")], [(2, b"y"), (1, b"x")]):
            self.assertEqual(len(differences("node 1", stored, {"a": actual})), 1, actual)

    def test_revocation_violations_are_detected(self):
        """A revoked token must work nowhere, and a valid one everywhere."""
        self.assertEqual(revocation_problems({1, 2}, {"t": set()}, {1, 2}), [])
        self.assertEqual(revocation_problems({1, 2}, {"t": {2}}, {1, 2}), ["the token t still works on nodes [2]"])
        self.assertEqual(len(revocation_problems({1, 2}, {"t": set()}, {1})), 1)

    def test_unexplained_rebuild_is_detected(self):
        with closing(RaftCluster(create_parser().parse_args([]), namespaces=False)) as cluster:
            node = asyncio.run(cluster.add(1))
            line = "2.db has diverged; rebuilding it from another node\n"
            node.log_file.write_text(line)
            node.excuse_rebuilds()
            self.assertEqual(node.mistakes(), [])
            node.log_file.write_text(2 * line)
            self.assertEqual(len(node.mistakes()), 1)

    def test_damage_is_silent(self):
        """SQLite reads a flipped bit and a lost write without an error."""
        file = Path(self.mktemp())
        old = Path(self.mktemp())

        def execute(script: str = "") -> list[str]:
            with closing(sqlite3.connect(file)) as database:
                database.executescript(f"PRAGMA synchronous = OFF; {script}")
                return [body for (body,) in database.execute("SELECT body FROM messages")]

        execute("CREATE TABLE messages (body); INSERT INTO messages VALUES ('pay-100')")
        old.write_bytes(file.read_bytes())
        execute("INSERT INTO messages VALUES ('pay-200')")
        self.assertEqual((flip_bit(file, b"pay-200"), execute()), (1, ["pay-100", "pay-201"]))
        self.assertEqual((revert_pages(file, old, b"pay-201"), execute()), (1, ["pay-100"]))


class LogTests(SynchronousTestCase):
    def log(self, *entries: tuple[int, int, bytes], commit: int) -> Path:
        """Write a log with the given (index, term, data) entries, and return its directory."""
        folder = Path(self.mktemp())
        folder.mkdir()
        log = WriteAheadLog(OsFileSystem(), str(folder / "log"), OPTIONS)
        log.open()
        for index, term, data in entries:
            entry = Entry(term=term, index=index, data=data)
            log.submit([GroupWrite(GROUP, entries=(entry,), hard_state=HardState(term, 0, min(index, commit)))])
        while log.run_once():
            pass
        log.close()
        return folder / "log"

    def test_committed_entries_must_match(self):
        """Logs must agree up to their common commit index. After it, an old leader's entry may remain."""
        one = self.log((1, 1, b"a"), (2, 1, b"lost"), (2, 2, b"b"), commit=2)
        other = self.log((1, 1, b"a"), (2, 1, b"lost"), commit=1)
        self.assertEqual(log_differences({1: one, 2: other}), [])

    def test_conflicting_committed_entries_are_detected(self):
        one = self.log((1, 1, b"a"), (2, 2, b"b"), commit=2)
        other = self.log((1, 1, b"a"), (2, 1, b"c"), commit=2)
        problems = log_differences({1: one, 2: other})
        self.assertEqual(problems, ["the logs of nodes 1 and 2 differ at [2], all committed"])

    def test_two_leaders_in_one_term_are_detected(self):
        """Different entries with the same term and index are reported."""
        one = self.log((1, 1, b"a"), commit=0)
        other = self.log((1, 1, b"b"), commit=0)
        problems = log_differences({1: one, 2: other})
        self.assertEqual(problems, ["term 1 had two leaders: the logs of 1 and 2 differ at 1"])


class RolloutTests(SynchronousTestCase):
    def period(self, kind, name, node, from_s, until_s):
        return [
            rollout_plugin.Record(kind, name, node, from_s, is_end=False),
            rollout_plugin.Record(kind, name, node, until_s, is_end=True),
        ]

    def test_job_that_completes_twice(self):
        records = self.period("jobs", "a", 1, 0, 3) + self.period("jobs", "a", 2, 4, 7)
        self.assertEqual(rollouts.repeated_jobs(records), ["job a of jobs completed 2 times"])

    def test_overlapping_steps(self):
        records = self.period("step", "a", 1, 0, 2) + self.period("step", "b", 2, 1, 3)
        self.assertEqual(rollouts.overlapping_steps(records), ["node 2 began a step before node 1 had ended one"])

    def test_consecutive_steps(self):
        records = self.period("step", "a", 1, 0, 2) + self.period("step", "b", 2, 2, 3)
        self.assertEqual(rollouts.overlapping_steps(records), [])


class WillCheckTests(SynchronousTestCase):
    def count_problems(self, *statuses):
        return len(check_statuses("pump", statuses))

    def test_will_may_be_discarded_by_a_reconnection(self):
        self.assertEqual(self.count_problems("online 1", "online 2", "offline 2"), 0)

    def test_missing_will(self):
        self.assertEqual(self.count_problems("online 1"), 1)

    def test_repeated_will(self):
        self.assertEqual(self.count_problems("online 1", "offline 1", "offline 1"), 1)

    def test_will_after_a_reconnection(self):
        self.assertEqual(self.count_problems("online 1", "online 2", "offline 1", "offline 2"), 1)

    def test_only_a_public_testament_may_be_in_the_history(self):
        self.assertEqual(check_testaments([b'"public"']), [])
        self.assertEqual(len(check_testaments([b'"private"', b'"public"'])), 1)


class ReceiverLedgerTests(SynchronousTestCase):
    def test_only_a_later_notice_to_a_live_subscriber_covers_a_loss(self):
        acknowledged = {1: Sent("plain", sent_s=10)}
        for settings, is_silent in (
            ({}, True),
            ({"got": {1}}, False),
            ({"told_s": 11}, False),
            ({"told_s": 9}, True),
            ({"told_s": 11, "is_promised": True}, True),
            ({"since_s": 11}, False),
            ({"streams": ("other",)}, False),
        ):
            receiver = Receiver("ann", **{"streams": ("plain",), "is_promised": False, "since_s": 0, **settings})
            self.assertEqual(bool(check_receivers([receiver], acknowledged)), is_silent, settings)
