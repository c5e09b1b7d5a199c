"""Tests for finding, cancelling and running single jobs, and for listing workers and schedules."""

from __future__ import annotations

import base64
import json
import random

from twisted.logger import capturedLogs, formatEvent

from relay import errors
from relay.admin.dispatcher import Caller
from relay.config import Config
from relay.config.auth import Permit
from relay.config.queues import QueueLimits
from relay.config.schedules import Schedule
from relay.core.permissions import Permissions
from relay.core.queues import _job_changes, _job_listing
from relay.core.queues.cluster.claims import claim
from relay.core.queues.settlement import REASON_CHARS_MAX
from relay.test.support.fixtures.job_case import DAY_S, RULE, JobCase
from relay.wire import kinds


class FindTests(JobCase):
    def add_one_job_in_each_state(self):
        worker = self.core.worker(credits=1)
        offsets = {state: self.enqueue() for state in ("dead", "retrying", "running", "waiting")}
        offsets["delayed"] = self.enqueue(delay_s=DAY_S)
        self.core.queues.registry.settlement_handler.nack(*self.queue.consumers, offsets["dead"], None, True, "bad")
        self.queue.run()
        worker.send(kinds.NACK, "jobs", offset=offsets["retrying"])
        self.finish_work()
        return offsets

    def test_jobs_are_filtered_by_state(self):
        offsets = self.add_one_job_in_each_state()
        for state, offset in offsets.items():
            self.assertEqual(self.found(state=state), [offset], state)

    def test_job_is_shown_in_any_state(self):
        offsets = self.add_one_job_in_each_state()
        shown = {self.execute("queue.job", offset=offset).job.state: offset for offset in offsets.values()}
        self.assertEqual(shown, offsets)

    def test_running_job_names_its_worker(self):
        self.core.worker()
        job = self.execute("queue.job", offset=self.enqueue()).job
        (worker,) = self.execute("queue.workers").workers
        self.assertEqual((job.worker, job.deliveries), (worker.worker, 1))

    def test_missing_job_is_not_confused_with_the_next(self):
        first, _ = self.enqueue(), self.enqueue()
        self.cancel(first)
        self.failure_of(errors.NotFound, "queue.job", offset=first)

    def test_search_covers_body_name_and_ordering_key(self):
        self.enqueue("other")
        offsets = [self.enqueue("für ÄNNE"), self.enqueue(name="mail.änne"), self.enqueue(ordering_key="Änne")]
        self.assertEqual(self.found(search="änNe"), offsets)

    def test_search_covers_escaped_json(self):
        data = base64.b64encode(json.dumps("MÜLLER 🍵").encode()).decode()
        offset = self.execute("enqueue", data=data, codec="json").offset
        self.assertEqual(self.found(search="müller 🍵"), [offset])

    def test_pages_follow_each_other(self):
        offsets = [self.enqueue() for _ in range(4)]
        first = self.execute("queue.jobs", limit=2)
        second = self.execute("queue.jobs", limit=2, after=first.next)
        self.assertEqual(([job.offset for job in first.jobs + second.jobs], second.next), (offsets, 0))

    def test_search_stops_after_a_number_of_jobs_and_can_continue(self):
        self.patch(_job_listing, "READ_COUNT_MAX", 2)
        self.patch(_job_listing, "EXAMINED_MAX", 4)
        offsets = [self.enqueue(text) for text in ("a", "a", "a", "a", "needle")]
        page = self.execute("queue.jobs", search="needle")
        self.assertEqual((page.jobs, page.examined), ((), 4))
        self.assertEqual(self.found(search="needle", after=page.next), offsets[-1:])

    def test_search_stops_after_a_number_of_bytes(self):
        self.patch(_job_listing, "READ_COUNT_MAX", 1)
        self.patch(_job_listing, "EXAMINED_BYTES_MAX", 1500)
        for _ in range(4):
            self.enqueue("a" * 1000)
        self.assertEqual(self.execute("queue.jobs", search="needle").examined, 2)

    def test_search_gives_other_clients_a_turn(self):
        self.patch(_job_listing, "READ_COUNT_MAX", 2)
        for _ in range(4):
            self.enqueue()
        self.assertNoResult(self.start("queue.jobs", search="needle"))

    def test_page_is_limited_in_bytes(self):
        offsets = [self.enqueue("a" * (QueueLimits().peek_bytes_max // 2)) for _ in range(3)]
        page = self.execute("queue.jobs")
        self.assertEqual((len(page.jobs), page.next), (2, offsets[1]))

    def test_unknown_queue_is_empty(self):
        self.assertEqual((self.found(), self.execute("queue.workers").workers), ([], ()))

    def test_workers_are_paged(self):
        for user in ("ann", "bob", "cy"):
            self.core.worker(user=user, credits=7)
        first = self.execute("queue.workers", limit=2)
        second = self.execute("queue.workers", limit=2, after=first.next)
        listed = sorted((worker.user, worker.prefetch) for worker in first.workers + second.workers)
        self.assertEqual((listed, second.next), ([("ann", 7), ("bob", 7), ("cy", 7)], ""))

    def test_consumer_inside_the_node_is_listed(self):
        self.core.queues.consume("default", "jobs", lambda delivery: None, credits=1)
        (worker,) = self.execute("queue.workers").workers
        self.assertRegex(worker.worker, r"^\$node")


class CancelTests(JobCase):
    def test_only_the_cancelled_job_is_not_delivered(self):
        offsets = [self.enqueue() for _ in range(3)]
        self.assertEqual(self.cancel(offsets[1]), "cancelled")
        self.assertEqual(self.queue.waiting, 2)
        self.assertEqual(self.received(self.core.worker()), [offsets[0], offsets[2]])

    def test_delayed_job_in_memory_is_not_delivered(self):
        worker = self.core.worker()
        self.cancel(self.enqueue(delay_s=5))
        self.core.pass_time(10)
        self.assertEqual((self.received(worker), self.queue.waiting, self.queue.bytes), ([], 0, 0))

    def test_queue_is_forgotten_after_its_last_job(self):
        self.cancel(self.enqueue())
        self.assertIsNone(self.queue)

    def test_second_cancellation_finds_nothing(self):
        offset = self.enqueue()
        self.assertEqual([self.cancel(offset), self.cancel(offset)], ["cancelled", "gone"])

    def test_running_job_is_left_alone(self):
        self.core.worker()
        offset = self.enqueue()
        self.assertEqual((self.cancel(offset), self.found()), ("running", [offset]))

    def test_job_whose_worker_may_still_renew_it_counts_as_running(self):
        self.core.worker(credits=1)
        offset = self.enqueue()
        self.core.pass_time(RULE.lease_s + 1)
        self.assertEqual(self.cancel(offset), "running")

    def test_failed_deliveries_are_reported(self):
        worker = self.core.worker()
        offset = self.enqueue()
        worker.send(kinds.NACK, "jobs", offset=offset)
        reply = self.execute("queue.cancel", offset=offset)
        self.assertEqual((reply.outcome, reply.deliveries), ("cancelled", 1))

    def test_next_job_with_the_ordering_key_is_unblocked(self):
        worker = self.core.worker()
        first, second = self.enqueue(ordering_key="k"), self.enqueue(ordering_key="k")
        worker.send(kinds.NACK, "jobs", offset=first)
        self.cancel(first)
        self.assertEqual(self.received(worker), [first, second])

    def test_bug_in_a_command_is_logged_and_answered(self):
        offset = self.enqueue()
        self.patch(_job_changes, "holder_of", None)
        self.failure_of(errors.InternalError, "queue.cancel", offset=offset)
        self.assertEqual(len(self.flushLoggedErrors(TypeError)), 1)
        self.assertEqual(self.received(self.core.worker()), [offset])

    def test_job_is_running_until_each_worker_that_got_it_has_settled_it(self):
        self.core.worker(credits=1, lease_ms=1000)
        offset = self.enqueue()
        second = self.core.worker()
        self.core.pass_time(RULE.backoff_s_max + 2)
        self.assertEqual(self.received(second), [offset])
        second.send(kinds.NACK, "jobs", offset=offset)
        self.assertEqual(self.cancel(offset), "running")

    def test_job_that_a_worker_claims_after_a_leader_change_is_running(self):
        offset = self.enqueue()
        self.queue.claims = {offset: object()}
        self.assertEqual(self.cancel(offset), "running")

    def test_successor_of_a_delayed_job_does_not_overtake_earlier_jobs_with_its_key(self):
        earlier = [self.enqueue(ordering_key="k", priority=2) for _ in range(3 * RULE.window)]
        delayed = self.enqueue(ordering_key="k", priority=2, delay_s=DAY_S)
        successor = self.enqueue(ordering_key="k", priority=0)
        for _ in range(5 * RULE.window):
            self.enqueue(priority=2)
        worker = self.core.worker(credits=1)
        delivered = []
        while successor not in delivered:
            delivered += self.received(worker)
            window = self.queue.window
            worker.send(kinds.ACK, "jobs", offset=delivered[-1])
            if "k" not in window.key_queues:  # The rest of its jobs are in the store.
                self.cancel(delayed)
        self.assertEqual([offset for offset in delivered if offset <= successor], [*earlier, successor])

    def test_paused_queue_keeps_no_cancelled_job_in_memory(self):
        self.core.command(self.core.worker(), "pause")
        self.cancel(self.enqueue())
        self.assertFalse(any(self.queue.window.ready))

    def test_job_in_another_realm_is_out_of_reach(self):
        offset = self.enqueue()
        self.caller = Caller(name="tenant", realm="other")
        self.assertEqual((self.found(), self.cancel(offset)), ([], "gone"))

    def test_client_cannot_send_the_commands(self):
        offset = self.enqueue()
        client = self.core.connect("ann")
        for op in ("jobs", "job", "cancel", "run", "workers", "status", "cancel_tracked"):
            answer = client.reply_to(client.send(kinds.QUEUE_KIND, "jobs", {"op": op, "offset": offset}))
            self.assertEqual(answer.get(kinds.ERROR_CODE), errors.BadBody.code, op)


class WithdrawTests(JobCase):
    def withdraw(self, offset, cancel_key):
        return self.execute("queue.withdraw", offset=offset, cancel_key=cancel_key).outcome

    def test_right_key_cancels(self):
        self.assertEqual((self.withdraw(self.enqueue(cancel_key="secret"), "secret"), self.found()), ("cancelled", []))

    def test_wrong_key_does_not_cancel(self):
        offset = self.enqueue(cancel_key="secret")
        self.assertEqual((self.withdraw(offset, "guess"), self.found()), ("gone", [offset]))

    def test_wrong_key_does_not_reveal_a_running_job(self):
        self.core.worker()
        self.assertEqual(self.withdraw(self.enqueue(cancel_key="secret"), "guess"), "gone")

    def test_job_without_a_key_cannot_be_withdrawn(self):
        offset = self.enqueue()
        self.assertEqual((self.withdraw(offset, "guess"), self.found()), ("gone", [offset]))

    def test_digest_that_a_worker_sees_is_not_a_key(self):
        worker = self.core.worker()
        offset = self.enqueue(cancel_key="secret", metadata={"own": "kept"})
        (job,) = worker.receive(kinds.PUSH)
        metadata = job.get(kinds.METADATA)
        self.assertEqual(metadata.pop("own"), "kept")
        self.assertEqual(self.withdraw(offset, *metadata.values()), "gone")

    def test_key_is_not_logged(self):
        with capturedLogs() as events:
            self.withdraw(self.enqueue(cancel_key="secret"), "secret")
        text = "\n".join(map(formatEvent, events))
        self.assertIn("queue.withdraw", text)
        self.assertNotIn("secret", text)


class CountTests(JobCase):
    def test_jobs_are_counted_by_state_and_not_listed(self):
        self.core.worker(credits=1)
        for delay_s in (0, 0, 0, DAY_S):
            self.enqueue(delay_s=delay_s)
        page = self.execute("queue.jobs", only_counts=True, limit=1)
        self.assertEqual((page.counts, page.jobs, page.next), ({"running": 1, "waiting": 2, "delayed": 1}, (), 0))


class RunNowTests(JobCase):
    def run_now(self, offset):
        return self.execute("queue.run", offset=offset).outcome

    def test_each_delayed_job_can_be_run_whether_or_not_it_is_in_memory(self):
        worker = self.core.worker(credits=100)
        offsets = [self.enqueue(delay_s=DAY_S) for _ in range(3 * RULE.window)]
        for offset in offsets[::-1]:
            self.assertEqual((self.run_now(offset), self.received(worker)), ("waiting", [offset]))

    def test_job_of_a_better_priority_overtakes_the_backlog(self):
        for _ in range(5 * RULE.window):
            self.enqueue(priority=2)
        urgent = self.enqueue(priority=0, delay_s=DAY_S)
        worker = self.core.worker(credits=1)
        (running,) = self.received(worker)
        self.run_now(urgent)
        worker.send(kinds.ACK, "jobs", offset=running)
        self.assertEqual(self.received(worker), [urgent])

    def test_new_due_time_is_stored(self):
        offset = self.enqueue(delay_s=DAY_S)
        self.run_now(offset)
        self.assertEqual(self.received(self.core.worker()), [offset])

    def test_backoff_ends_and_the_delivery_count_stays(self):
        worker = self.core.worker()
        offset = self.enqueue()
        worker.send(kinds.NACK, "jobs", offset=offset)
        self.run_now(offset)
        self.assertEqual([job.get(kinds.DELIVERIES) for job in worker.receive(kinds.PUSH)], [1, 2])

    def test_running_job_is_not_delivered_twice(self):
        worker = self.core.worker()
        offset = self.enqueue()
        self.assertEqual((self.run_now(offset), self.received(worker)), ("running", [offset]))

    def test_missing_job_is_gone(self):
        self.assertEqual(self.run_now(self.enqueue() + 1), "gone")


class LastErrorTests(JobCase):
    def setUp(self):
        super().setUp()
        self.worker = self.core.worker()
        self.offset = self.enqueue()

    def nack(self, **body):
        self.worker.send(kinds.NACK, "jobs", body, offset=self.offset)
        self.finish_work()

    def shown(self):
        job = self.execute("queue.job", offset=self.offset).job
        return job.state, job.deliveries, job.last_error

    def test_retrying_job_shows_its_attempts_and_its_last_error(self):
        self.nack(reason="first", delay_ms=0)
        self.nack(reason="second")
        self.assertEqual(self.shown(), ("retrying", 2, "second"))

    def test_expired_lease_is_an_error(self):
        self.core.worker("slow", lease_ms=1000)
        offset = self.enqueue(queue="slow")
        self.core.pass_time(2)
        job = self.execute("queue.job", queue="slow", offset=offset).job
        self.assertEqual((job.deliveries, job.last_error), (1, "its lease expired"))

    def test_running_a_job_keeps_its_last_error(self):
        self.nack(reason="first")
        self.execute("queue.run", offset=self.offset)
        self.assertEqual(self.shown(), ("running", 2, "first"))

    def test_releasing_a_job_keeps_its_last_error(self):
        self.nack(reason="first", delay_ms=0)
        self.nack(released=True, delay_ms=10_000)
        self.assertEqual(self.shown(), ("retrying", 1, "first"))

    def test_long_error_is_truncated(self):
        self.nack(reason="x" * 10_000)
        self.assertEqual(self.shown(), ("retrying", 1, "x" * REASON_CHARS_MAX))

    def test_search_finds_the_last_error_on_request(self):
        self.nack(reason="No such Mailbox")
        self.enqueue()
        self.assertEqual(self.found(search="mailbox", search_errors=True), [self.offset])

    def test_search_ignores_the_last_error_by_default(self):
        self.nack(reason="No such Mailbox")
        self.assertEqual(self.found(search="mailbox"), [])


class PriorityTests(JobCase):
    """An urgent job has the same ordering key as earlier ones, and all are behind a backlog."""

    def setUp(self):
        super().setUp()
        self.worker = self.core.worker(credits=1)
        self.backlog = [self.enqueue() for _ in range(40)]
        self.enqueue(priority=0)  # The mixture makes the queue build its index.
        self.work(2)

    def enqueue_keyed(self, priority, delay_s=0):
        return self.enqueue(priority=priority, ordering_key="a", delay_s=delay_s)

    def work(self, count):
        """Acknowledge jobs one by one, and return those that are not part of the backlog."""
        offsets = []
        for _ in range(count):
            (offset,) = self.received(self.worker)
            self.worker.send(kinds.ACK, "jobs", offset=offset)
            offsets.append(offset)
        return [offset for offset in offsets if offset not in self.backlog]

    def test_cancelled_job_does_not_hold_up_its_successor(self):
        first, urgent = self.enqueue_keyed(1), self.enqueue_keyed(0)
        self.cancel(first)
        self.assertEqual(self.work(3), [urgent])

    def test_cancelled_job_does_not_hold_up_one_that_is_enqueued_later(self):
        self.cancel(self.enqueue_keyed(1))
        urgent = self.enqueue_keyed(0)
        self.assertEqual(self.work(3), [urgent])

    def test_successor_of_a_cancelled_job_waits_for_the_earlier_one(self):
        first, second, urgent = self.enqueue_keyed(1), self.enqueue_keyed(1), self.enqueue_keyed(0)
        self.cancel(second)
        self.assertEqual(self.work(len(self.backlog) + 1), [first, urgent])

    def test_successor_of_a_cancelled_job_follows_the_earlier_one_at_once(self):
        first, second, third = self.enqueue_keyed(0), self.enqueue_keyed(1), self.enqueue_keyed(0)
        self.cancel(second)
        self.assertEqual(self.work(4), [first, third])

    def test_job_follows_the_earlier_one_after_the_last_was_cancelled(self):
        first, second = self.enqueue_keyed(1), self.enqueue_keyed(1)
        self.cancel(second)
        urgent = self.enqueue_keyed(0)
        self.assertEqual(self.work(len(self.backlog) + 1), [first, urgent])

    def test_delayed_job_does_not_hold_up_its_successor(self):
        self.enqueue_keyed(1, delay_s=DAY_S)
        urgent = self.enqueue_keyed(0)
        self.assertEqual(self.work(3), [urgent])

    def test_delayed_job_between_two_others_does_not_hold_up_the_second(self):
        first, _, third = self.enqueue_keyed(0), self.enqueue_keyed(1, delay_s=DAY_S), self.enqueue_keyed(0)
        self.assertEqual(self.work(4), [first, third])

    def test_delayed_job_is_not_overtaken_once_it_is_due(self):
        delayed = self.enqueue_keyed(1, delay_s=1)
        self.core.pass_time(2)
        urgent = self.enqueue_keyed(0)
        self.assertEqual(self.work(len(self.backlog) + 1), [delayed, urgent])

    def test_cancelling_a_job_that_has_become_due_frees_its_successor(self):
        delayed = self.enqueue_keyed(1, delay_s=1)
        self.core.pass_time(2)
        urgent = self.enqueue_keyed(0)
        self.cancel(delayed)
        self.assertEqual(self.work(3), [urgent])

    def test_urgent_jobs_that_fall_due_together_overtake_in_order(self):
        delayed = [self.enqueue_keyed(0, delay_s=1) for _ in range(3)]
        self.core.pass_time(2)
        self.assertEqual(self.work(8), delayed)

    def test_urgent_job_that_is_run_now_overtakes(self):
        delayed = self.enqueue_keyed(0, delay_s=DAY_S)
        self.execute("queue.run", offset=delayed)
        self.assertEqual(self.work(3), [delayed])

    def test_job_that_is_run_now_is_not_overtaken(self):
        delayed = self.enqueue_keyed(1, delay_s=DAY_S)
        self.execute("queue.run", offset=delayed)
        urgent = self.enqueue_keyed(0)
        self.assertEqual(self.work(len(self.backlog) + 1), [delayed, urgent])

    def test_cancelled_jobs_leave_nothing_in_the_index(self):
        offsets = [self.enqueue_keyed(1, delay_s) for delay_s in (DAY_S, 0, DAY_S, 0, 0)]
        for position in (2, 4, 1, 0, 3):
            self.cancel(offsets[position])
        self.assertEqual(self.core.queues.registry.memory.index_bytes, 0)


class RaceTests(JobCase):
    """The store works only when the test tells it to."""

    later = True

    def start_storing(self, operation_name, offset):
        result = self.start(operation_name, offset=offset)
        self.core.later.answer()
        self.assertNoResult(result)
        return result

    def test_job_that_falls_due_during_its_cancellation_is_not_delivered(self):
        worker = self.core.worker()
        offset = self.enqueue(delay_s=1)
        result = self.start_storing("queue.cancel", offset)
        self.core.pass_time(2)
        self.assertEqual((self.received(worker), self.successResultOf(result).outcome), ([], "cancelled"))

    def test_read_that_began_before_the_cancellation_does_not_bring_the_job_back(self):
        offset = self.enqueue()
        self.start_storing("queue.cancel", offset)
        worker = self.core.worker()
        self.core.later.advance()
        self.assertEqual(self.received(worker), [])

    def test_read_that_began_before_a_job_was_made_due_does_not_delay_it_again(self):
        offset = self.enqueue(delay_s=DAY_S)
        self.start_storing("queue.run", offset)
        worker = self.core.worker()
        self.core.later.advance()
        self.assertEqual(self.received(worker), [offset])

    def test_retry_that_is_not_stored_yet_does_not_undo_running_a_job(self):
        worker = self.core.worker()
        offset = self.enqueue()
        worker.send(kinds.NACK, "jobs", offset=offset)
        self.start_storing("queue.run", offset)
        self.finish_work()
        self.assertLessEqual(self.execute("queue.job", offset=offset).job.due_ms, self.core.queues.registry.now_ms())

    def test_job_whose_acknowledgement_is_being_stored_is_running(self):
        worker = self.core.worker()
        offset = self.enqueue()
        worker.send(kinds.ACK, "jobs", offset=offset)
        result = self.start("queue.cancel", offset=offset)
        self.core.later.answer()
        self.assertEqual(self.successResultOf(result).outcome, "running")

    def test_job_is_deducted_once_if_a_late_claim_settles_it_during_the_cancellation(self):
        worker = self.core.worker()
        self.finish_work()
        self.queue.paused = True
        offset, _ = self.enqueue(), self.enqueue()
        self.start_storing("queue.cancel", offset)
        claim(self.queue, *self.queue.consumers, offset)
        worker.send(kinds.ACK, "jobs", offset=offset)
        self.finish_work()
        self.assertEqual(self.queue.waiting, 1)

    def test_job_is_deducted_once_if_a_read_misses_it_before_the_confirmation(self):
        offset, _ = self.enqueue(), self.enqueue(delay_s=DAY_S)
        confirmations = []

        def settle_and_confirm_later(batch, done):
            self.core.queue_store.settle(batch, None)
            confirmations.append(lambda: done(batch))

        self.patch(self.core.later, "settle", settle_and_confirm_later)
        self.start_storing("queue.cancel", offset)
        self.core.worker()
        self.core.later.answer()
        confirmations.pop()()
        self.assertEqual(self.queue.waiting, 1)

    def test_job_is_delivered_if_the_cancellation_cannot_be_stored(self):
        offset = self.enqueue()
        result = self.start_storing("queue.cancel", offset)
        worker = self.core.worker()
        self.core.later.error = errors.Full("the disk is full")
        self.assertEqual(self.received(worker), [offset])
        self.failureResultOf(result, errors.Full)

    def test_job_is_changed_by_one_request_at_a_time(self):
        offset = self.enqueue()
        self.start_storing("queue.cancel", offset)
        self.failureResultOf(self.start("queue.run", offset=offset), errors.Unavailable)

    def test_concurrent_changes_are_limited(self):
        self.patch(_job_changes, "WITHHELD_MAX", 1)
        first, second = self.enqueue(), self.enqueue()
        self.start_storing("queue.cancel", first)
        self.failureResultOf(self.start("queue.cancel", offset=second), errors.Full)

    def test_new_leader_changes_nothing_until_workers_have_reported_their_jobs(self):
        offset = self.enqueue()
        self.queue.is_awaiting_claims = True
        self.failure_of(errors.Unavailable, "queue.cancel", offset=offset)

    def lose_leadership(self):
        self.core.queues.registry.queues.pop(("default", "jobs")).unload()
        self.finish_work()

    def test_nothing_is_stored_after_a_leader_change(self):
        result = self.start("queue.cancel", offset=self.enqueue())
        self.lose_leadership()
        self.assertNotEqual(self.failureResultOf(result, errors.Unavailable).value.outcome, "unknown")

    def test_outcome_is_unknown_if_the_leader_changes_during_the_write(self):
        result = self.start_storing("queue.cancel", self.enqueue())
        self.lose_leadership()
        self.assertEqual(self.failureResultOf(result, errors.Unavailable).value.outcome, "unknown")

    def test_in_any_interleaving_each_job_is_either_cancelled_or_delivered_once(self):
        for seed in range(40):
            self.setUp()
            self.check_interleaving(random.Random(seed))

    def check_interleaving(self, rng):
        core = self.core
        kinds_of_job = {
            self.enqueue(delay_s=delay_s, priority=rng.randrange(3), ordering_key=key): (delay_s, key)
            for delay_s, key in ((rng.choice((0, 0, DAY_S)), rng.choice(("", "a", "b"))) for _ in range(30))
        }
        worker = core.worker(credits=2)
        delivered = []
        cancellations = {}

        def work():
            for offset, _ in core.deliveries(worker):
                delivered.append(offset)
                worker.send(kinds.ACK, "jobs", offset=offset)

        for offset, (delay_s, _) in rng.sample(list(kinds_of_job.items()), len(kinds_of_job)):
            if rng.random() < 0.5:
                cancellations[offset] = self.start("queue.cancel", offset=offset)
            elif delay_s:
                self.start("queue.run", offset=offset)
            for step in rng.choices((core.turn, core.later.advance, core.later.answer, work), k=2):
                step()
        for _ in kinds_of_job:
            self.finish_work()
            work()
        core.pass_time(1)
        self.finish_work()

        outcomes = {offset: self.successResultOf(result).outcome for offset, result in cancellations.items()}
        cancelled = [offset for offset, outcome in outcomes.items() if outcome == "cancelled"]
        self.assertEqual(sorted(cancelled + delivered), list(kinds_of_job))
        self.assertEqual((self.queue.waiting, self.queue.bytes, core.queues.registry.memory.bytes), (0, 0, 0))
        for key in "ab":
            ordered = [offset for offset in delivered if kinds_of_job[offset] == (0, key)]
            self.assertEqual(ordered, sorted(ordered))


class ScheduleTests(JobCase):
    config = Config(
        schedules=(
            Schedule(name="hourly", cron="@hourly", queue="reports"),
            Schedule(name="nightly", cron="0 3 * * *", timezone="Asia/Tokyo", queue="backups"),
            Schedule(name="tenant", cron="@hourly", queue="reports", realm="other"),
        )
    )

    def names(self, **fields):
        return [row.schedule for row in self.execute("schedule.list", **fields).schedules]

    def test_next_run_is_in_the_time_zone_of_the_schedule(self):
        (row,) = self.execute("schedule.list", search="BACKUP").schedules
        self.assertEqual(row.run_at_ms // 1000 % DAY_S, 18 * 3600)
        self.assertTrue(0 < row.run_at_ms - self.core.queues.registry.now_ms() <= DAY_S * 1000)

    def test_pages_follow_each_other(self):
        self.assertEqual(self.names(after=self.execute("schedule.list", limit=1).next), ["nightly"])

    def test_caller_sees_only_its_realm(self):
        self.caller = Caller(name="tenant", realm="other")
        self.assertEqual(self.names(), ["tenant"])

    def test_caller_sees_only_queues_that_it_may_manage(self):
        self.caller = Caller(name="key", name_permissions=Permissions(Permit(manage=("reports",))))
        self.assertEqual(self.names(), ["hourly"])


class SeparateQueueTests(JobCase):
    def setUp(self):
        super().setUp()
        self.core.hub.stores.has_separate_queues = True
        self.offset = self.enqueue(cancel_key="secret")

    def test_cancellation_without_a_node_is_refused(self):
        self.assertIn("`node`", str(self.failure_of(errors.BadBody, "queue.cancel", offset=self.offset)))

    def test_withdrawal_without_a_node_is_refused(self):
        self.failure_of(errors.BadBody, "queue.withdraw", offset=self.offset, cancel_key="secret")

    def test_cancellation_with_a_node_works(self):
        self.assertEqual(self.cancel(self.offset, node="1"), "cancelled")

    def test_shared_queues_need_no_node(self):
        self.core.hub.stores.has_separate_queues = False
        self.assertEqual(self.cancel(self.offset), "cancelled")
